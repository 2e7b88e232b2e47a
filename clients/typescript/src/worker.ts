/** Run a handler for the jobs of a queue or the events of a group, and drain at the end. */

import { Attempt, RELEASE, type Run } from "./attempt.js";
import { DefiniteError, hasCode, inRange, refuseUnknown } from "./errors.js";
import { Member } from "./member.js";
import type { WorkOptions } from "./options.js";
import { onStopSignal } from "./signals.js";
import { Scope, abortable, settledWithin } from "./tasks.js";
import type { Transport } from "./transport.js";

/** As many events as one fetch can lease. */
const CONCURRENCY_MAX = 1_000;
/** The time for the last settlements after the grace period, and again for leaving the group. */
const FINAL_MS = 5_000;

export class Worker {
  readonly #member: Member;
  readonly #concurrency: number;
  readonly #graceMs: number;
  readonly #handlesSignals: boolean;
  readonly #stopping: Scope;
  readonly #ended = new Scope();
  readonly #attempts = new Map<Attempt, Promise<void>>();
  #onFreeSlot = () => {};
  #hasJoined = false;

  constructor(
    private readonly transport: Transport,
    source: Member["source"],
    private readonly handler: Run,
    options: WorkOptions,
  ) {
    const { concurrency = 1, graceMs = 5_000, signal, ...rest } = options;
    refuseUnknown(rest);
    this.#concurrency = inRange("concurrency", concurrency, 1, CONCURRENCY_MAX);
    this.#graceMs = inRange("graceMs", graceMs, 0);
    this.#handlesSignals = signal === undefined;
    this.#stopping = new Scope(signal);
    this.#member = new Member(transport, source, this.#ended.signal);
  }

  /** Work until stopped, or until an error that a retry cannot fix. */
  async run(): Promise<void> {
    if (this.#stopping.signal.aborted) return;
    const finished = this.#work().finally(() => this.#drain());
    const stop = () => {
      this.#stopping.abort();
      return Promise.allSettled([finished]);
    };
    this.transport.workers.add(stop);
    const unregister = this.#handlesSignals ? onStopSignal(stop) : undefined;
    try {
      await finished;
    } finally {
      unregister?.();
      this.transport.workers.delete(stop);
      this.#stopping.close();
    }
  }

  async #work(): Promise<void> {
    const { signal } = this.#stopping;
    try {
      // Both continue during the drain. The cluster may still serve a fetch that was abandoned.
      await abortable(Promise.all([this.#fetchAll(), this.#member.keepAlive()]), signal);
    } catch (error) {
      if (!signal.aborted) throw error;
    }
  }

  async #fetchAll(): Promise<void> {
    while (!this.#stopping.signal.aborted) {
      const free = this.#concurrency - this.#attempts.size;
      if (!this.#hasJoined) {
        await this.#member.join();
        this.#hasJoined = true;
      } else if (free > 0) {
        await this.#fetch(free);
      } else {
        // Wait a turn longer, so that one fetch fills all the slots that a settlement has freed.
        await new Promise<void>((resolve) => (this.#onFreeSlot = resolve));
        await new Promise(setImmediate);
      }
    }
  }

  async #fetch(limit: number): Promise<void> {
    try {
      const { events, ttlMs, since } = await this.#member.fetch(limit);
      for (const event of events) {
        if ("gone" in event || this.#stopping.signal.aborted) {
          const answer = { receipt: event.receipt, ...("gone" in event ? {} : RELEASE) };
          this.#member.settle(answer).catch(() => {}); // It is redelivered if this fails.
          continue;
        }
        const attempt = new Attempt(this.#member, event);
        const finished = attempt.run(this.handler, ttlMs, since).finally(() => {
          this.#attempts.delete(attempt);
          this.#onFreeSlot();
        });
        this.#attempts.set(attempt, finished);
      }
    } catch (error) {
      if (!hasCode(error, "unknown_member")) throw error;
      this.#hasJoined = false;
    }
  }

  async #drain(): Promise<void> {
    this.#stopping.abort();
    await settledWithin(this.#graceMs, this.#attempts.values());
    for (const attempt of this.#attempts.keys()) attempt.stop();
    await settledWithin(FINAL_MS, this.#attempts.values());
    this.#ended.abort(new DefiniteError("stopping", "the worker has stopped"));
    try {
      if (this.#hasJoined) await this.#member.leave(FINAL_MS);
    } catch (error) {
      this.transport.warn(
        "the worker could not leave its group, so its session will expire",
        error,
      );
    }
  }
}
