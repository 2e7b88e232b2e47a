/** Keep something alive that the cluster expires: a lease of keys, of a job or of an event. */

import { DefiniteError } from "./errors.js";
import { Scope, onAbort, sleep } from "./tasks.js";

/** The shortest lease that the cluster accepts. */
export const TTL_MS_MIN = 500;
/** A holder gives up a fifth of the TTL early, and at most this much, to have time to stop. */
const MARGIN_MS_MAX = 2_000;

export interface RenewalOptions {
  ttlMs: number;
  /** The earliest time at which the TTL can have started. */
  since: number;
  intervalMs: number;
  /** Restart the TTL, and return when the successful attempt was sent. */
  renew(signal: AbortSignal): Promise<number>;
}

/** Renews until it is aborted. It aborts itself if a renewal fails, or before the TTL can end. */
export class Renewal extends Scope {
  #deadline = Infinity;

  constructor(options: RenewalOptions) {
    super();
    onAbort(this.signal, () => this.close());
    this.#run(options).catch((error) => this.abort(error));
  }

  /** Abort if the deadline has passed. The timer is late after the event loop was blocked. */
  poll(): void {
    if (performance.now() >= this.#deadline) this.abort(overdue());
  }

  async #run({ ttlMs, since, intervalMs, renew }: RenewalOptions): Promise<void> {
    while (!this.signal.aborted) {
      this.#deadline = since + ttlMs - Math.min(ttlMs / 5, MARGIN_MS_MAX);
      this.abortAfter(this.#deadline - performance.now(), overdue);
      await sleep(since + intervalMs - performance.now(), this.signal);
      since = await renew(this.signal);
    }
  }
}

function overdue(): DefiniteError {
  const causes = "the cluster was unavailable, or the event loop was blocked";
  return new DefiniteError("lease_lost", `the lease was not renewed in time: ${causes}`, {
    is_overdue: true,
  });
}
