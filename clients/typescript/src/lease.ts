/** A lease that the client renews in the background. */

import { DefiniteError, hasCode, inRange, messageOf } from "./errors.js";
import type { CallOptions } from "./options.js";
import { Renewal, TTL_MS_MIN } from "./renewal.js";
import { onAbort } from "./tasks.js";
import type { Transport } from "./transport.js";

export interface LeaseOptions extends CallOptions {
  /** How long it outlives a crash of this process. Default: 10 s, and 15 s for a lock. */
  ttlMs?: number;
}

export class Lease implements AsyncDisposable {
  readonly #transport: Transport;
  readonly #renewal: Renewal;
  #revoked?: Promise<void>;

  private constructor(
    transport: Transport,
    /** In hexadecimal. */
    readonly id: string,
    readonly ttlMs: number,
    since: number,
  ) {
    this.#transport = transport;
    this.#renewal = new Renewal({
      ttlMs,
      since,
      intervalMs: ttlMs / 3,
      renew: (signal) => this.#renew(signal),
    });
    const revoke = () => this.revoke();
    transport.resources.add(revoke);
    onAbort(this.signal, () => transport.resources.delete(revoke));
  }

  /** @internal */
  static async grant(
    transport: Transport,
    ttlMs: number,
    signal?: AbortSignal,
    timeoutMs?: number,
  ): Promise<Lease> {
    let since = 0;
    // Each attempt grants a new lease, whose start is then known. An unused one just expires.
    const onAttempt = () => (since = performance.now());
    const options = {
      signal,
      timeoutMs,
      isRepeatable: true,
      renewsMs: inRange("ttlMs", ttlMs, TTL_MS_MIN),
      onAttempt,
    };
    const { id } = await transport.send("POST /leases", { body: { ttl_ms: ttlMs } }, options);
    return new Lease(transport, id, ttlMs, since);
  }

  /** Aborted with `lease_lost` when the lease is revoked, or shortly before it can expire. */
  get signal(): AbortSignal {
    this.#renewal.poll();
    return this.#renewal.signal;
  }

  /** End the lease and delete its keys. If this fails, the lease still expires. */
  revoke(): Promise<void> {
    return (this.#revoked ??= this.#revoke());
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.revoke();
  }

  async #revoke(): Promise<void> {
    const { id } = this;
    this.#renewal.abort(new DefiniteError("lease_lost", `lease ${id} was revoked`, { lease: id }));
    try {
      await this.#transport.send("DELETE /leases/{id}", { path: { id } });
    } catch (error) {
      if (!hasCode(error, "unknown_lease")) throw error;
    }
  }

  async #renew(signal: AbortSignal): Promise<number> {
    const { id, ttlMs } = this;
    let sentAt = 0;
    const onAttempt = () => (sentAt = performance.now());
    const options = { signal, timeoutMs: Infinity, isRepeatable: true, renewsMs: ttlMs, onAttempt };
    try {
      await this.#transport.send("POST /leases/{id}/renew", { path: { id } }, options);
    } catch (cause) {
      throw new DefiniteError("lease_lost", messageOf(cause), { lease: id }, { cause });
    }
    return sentAt;
  }
}
