/** Locks and semaphores. A contender has its own lease, and keeps its position during a failover. */

import { DefiniteError, hasCode, inRange, malformed, messageOf, refuseUnknown } from "./errors.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { Scope, onAbort, settledWithin, sleep } from "./tasks.js";
import { POLL_MS, type Transport } from "./transport.js";
import { toBase64 } from "./values.js";

/** How long a caller that gives up waits for its key to be removed. */
const CLEANUP_MS = 1_000;
/** A holder watches its key only after this time, which saves a request if it releases sooner. */
const WATCH_DELAY_MS = 100;

export interface LockOptions extends LeaseOptions {
  /** Throw `lock_timeout` after waiting this long, or with 0 if it is held. Default: no limit. */
  timeoutMs?: number;
  /** Use a semaphore for this many holders. */
  limit?: number;
  /** What the holder announces, such as the address of an elected leader. */
  value?: unknown;
}

export class Lock implements AsyncDisposable {
  readonly #transport: Transport;
  readonly #held = new Scope();
  #released?: Promise<void>;

  private constructor(
    transport: Transport,
    readonly name: string,
    readonly lease: Lease,
    /** The fencing token, which is greater for each later holder. */
    readonly token: bigint,
  ) {
    this.#transport = transport;
    onAbort(lease.signal, () => this.#lose(lease.signal.reason));
  }

  /** @internal */
  static async acquire(transport: Transport, name: string, options: LockOptions): Promise<Lock> {
    const { signal, ttlMs = 15_000, timeoutMs = Infinity, limit, value = "", ...rest } = options;
    refuseUnknown(rest);
    if (typeof name !== "string" || !name)
      throw malformed("a lock's name must be a non-empty string");
    const wait = inRange("timeoutMs", timeoutMs, 0) > 0;
    const kind = limit === undefined ? "lock" : "semaphore";
    const fields = {
      value: toBase64(value),
      value_encoding: "base64",
      options: { kind, limit, wait },
    } as const;
    const timedOut = () =>
      new DefiniteError("lock_timeout", `"${name}" was not acquired within ${timeoutMs} ms`, {
        name,
      });
    const scope = new Scope(signal).abortAfter(timeoutMs || Infinity, timedOut);
    try {
      for (let isFirst = true; ; isFirst = false) {
        const lease = await Lease.grant(
          transport,
          ttlMs,
          scope.signal,
          isFirst ? undefined : Infinity,
        );
        const waiting = new Scope(scope.signal, lease.signal);
        try {
          const body = { key: keyOf(name, lease), ...fields };
          const joined = await transport.send(
            "POST /contenders",
            { body },
            { signal: waiting.signal },
          );
          const lock = new Lock(transport, name, lease, BigInt(joined.token));
          if (!joined.is_holder) await lock.#waitWhile("waiting", waiting.signal);
          lock.signal.throwIfAborted();
          lock.#watch().catch((error) => lock.#lose(error));
          return lock;
        } catch (error) {
          // A waiter that could not renew its lease, as in a long outage, loses only its position.
          const mayRejoin = wait && lease.signal.reason?.fields.is_overdue;
          // Without its lease, a request that is still in flight cannot take the lock either.
          await settledWithin(CLEANUP_MS, [lease.revoke()]);
          scope.signal.throwIfAborted();
          if (!mayRejoin) throw hasCode(error, "lock_held") ? timedOut() : error;
        } finally {
          waiting.close();
        }
      }
    } finally {
      scope.close();
    }
  }

  /** Aborted with `lock_lost` when the lock is released or broken, or before it can expire. */
  get signal(): AbortSignal {
    if (this.lease.signal.aborted) this.#lose(this.lease.signal.reason);
    return this.#held.signal;
  }

  /** A condition for `txn` that is true only while this is a holder. */
  get fence(): { lock: string; token: bigint } {
    return { lock: this.name, token: this.token };
  }

  /** Release the lock. Throws `lock_lost` if it was lost before. */
  release(): Promise<void> {
    return (this.#released ??= this.#release());
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  async #release(): Promise<void> {
    try {
      this.signal.throwIfAborted();
      this.#lose("it was released");
      const input = { path: { name: this.name }, query: { lease: this.lease.id } };
      const { released } = await this.#transport.send("DELETE /locks/{name}", input);
      if (!released) throw this.#lostError("the cluster has ended it");
    } finally {
      await settledWithin(CLEANUP_MS, [this.lease.revoke()]);
    }
  }

  async #watch(): Promise<void> {
    await sleep(WATCH_DELAY_MS, this.signal);
    await this.#waitWhile("held", this.signal);
  }

  async #waitWhile(known: "waiting" | "held", signal: AbortSignal): Promise<void> {
    const query = {
      key: keyOf(this.name, this.lease),
      token: this.token,
      state: known,
      wait: POLL_MS / 1000,
    };
    const options = { signal, waitMs: POLL_MS, timeoutMs: Infinity };
    let state = null;
    while (state === null)
      ({ state } = await this.#transport.send("GET /contenders", { query }, options));
    if (state === "gone") this.#lose("its key was deleted, or its lease has ended");
  }

  #lose(cause: unknown): void {
    this.#held.abort(this.#lostError(cause));
  }

  #lostError(cause: unknown): DefiniteError {
    const { name } = this;
    const message = `"${name}" is not held: ${messageOf(cause)}`;
    return new DefiniteError("lock_lost", message, { name }, { cause });
  }
}

function keyOf(name: string, lease: Lease): string {
  return `${name}/${lease.id.replace(/^0+/, "")}`;
}
