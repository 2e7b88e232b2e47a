/** One attempt at a job or an event: run its handler, renew its lease, and settle it. */

import type * as api from "./api.generated.js";
import { operationsOf } from "./effects.js";
import { DefiniteError, TremulaError, hasCode, messageOf } from "./errors.js";
import { GiveUp, Snooze, type Verdict, completionOf, encodeResult, failure } from "./handlers.js";
import type { Member } from "./member.js";
import { Renewal, TTL_MS_MIN } from "./renewal.js";
import { Scope, abortable, onAbort, settledWithin } from "./tasks.js";

/** An extension also reports a cancellation, so it is sent at least this often. */
const EXTEND_MS_MAX = 2_000;
/** The time for a handler to end after its signal. JavaScript cannot interrupt it. */
const STOP_MS = 1_000;
export const RELEASE: Verdict = { verdict: "later", delay_ms: 0 };

export type Run = (event: api.Leased, signal: AbortSignal, member: Member) => unknown;

export class Attempt {
  readonly #scope = new Scope();
  readonly #isJob: boolean;

  constructor(
    private readonly member: Member,
    private readonly event: api.Leased,
  ) {
    this.#isJob = "queue" in member.source;
  }

  /** Tell the handler to stop, and return the event for another worker. */
  stop(): void {
    this.#scope.abort(new DefiniteError("stopping", "the worker is stopping"));
  }

  /** Never throws: an event that is not settled is redelivered. */
  async run(handler: Run, leaseMs: number, since: number): Promise<void> {
    const ttlMs = Math.max(leaseMs, TTL_MS_MIN);
    const renew = () => this.#settle({ verdict: "extend", lease_ms: ttlMs });
    let renewal: Renewal | undefined;
    try {
      // After a slow fetch, another worker may have the event already.
      since += leaseMs - ttlMs;
      if (performance.now() - since > ttlMs / 2) since = await renew();
      const { signal } = (renewal = new Renewal({
        ttlMs,
        since,
        renew,
        intervalMs: Math.min(ttlMs / 3, EXTEND_MS_MAX),
      }));
      const unregister = onAbort(signal, () => this.#scope.abort(lossOf(signal.reason)));
      await this.#conclude(await this.#call(handler).finally(unregister));
    } catch (error) {
      this.#warn("was not confirmed as settled", error);
    } finally {
      renewal?.abort(null);
    }
  }

  async #call(handler: Run): Promise<Verdict> {
    const { signal } = this.#scope;
    if (signal.aborted) return RELEASE;
    const timeoutMs = Number(this.#header("job-timeout_ms"));
    if (this.#isJob && timeoutMs > 0) {
      this.#scope.abortAfter(
        timeoutMs,
        () => new DefiniteError("timeout", `the job exceeded its timeout of ${timeoutMs} ms`),
      );
    }
    const running = (async () => handler(this.event, signal, this.member))();
    try {
      // What a handler returns after its signal is ignored, because it may have stopped halfway.
      return await this.#encode(await abortable(running, signal));
    } catch (error) {
      if (!(error instanceof Snooze)) this.#warn(signal.aborted ? "was stopped" : "failed", error);
      await settledWithin(STOP_MS, [running]);
      return hasCode(signal.reason, "stopping", "lease_lost") ? RELEASE : failure(error);
    } finally {
      this.#scope.close();
    }
  }

  async #encode(returned: unknown): Promise<Verdict> {
    const { result, effects } = completionOf(returned);
    const verdict: Verdict = { verdict: "ack", effects: operationsOf(effects) };
    if (result === undefined) return verdict;
    try {
      const losses: TypeError[] = [];
      const encoded = encodeResult(result, (loss) => losses.push(loss));
      if (!this.#isJob) return verdict;
      if (losses.length) this.#warn("is done, but a part of its result is lost", losses[0]);
      return { ...verdict, ...encoded };
    } catch (error) {
      if (hasCode(error, "nested_effect")) throw new GiveUp(messageOf(error));
      return this.#withoutResult(verdict, error);
    }
  }

  /** The work is done, and must not be repeated because its result cannot be stored. */
  async #withoutResult(verdict: Verdict, error: unknown): Promise<Verdict> {
    const { source } = this.member;
    if (!("queue" in source)) return verdict;
    this.#warn("is done, but its result is not kept", error);
    if (this.#header("job-parent"))
      return failure(new GiveUp(`the result cannot be stored: ${messageOf(error)}`));
    const note = `the result is not kept: ${messageOf(error)}`;
    await this.member.report(source.queue, this.event.receipt, null, note).catch(() => {});
    return { verdict: "ack", effects: verdict.effects ?? [] };
  }

  async #conclude(verdict: Verdict): Promise<void> {
    try {
      await this.#settle(verdict);
    } catch (error) {
      // Without a status, the cluster has decided: the event is dead, or another worker has it.
      if (!(error instanceof TremulaError && error.fields.status)) throw error;
      // A gateway or a node may have a lower limit.
      if (verdict.result !== undefined && hasCode(error, "malformed", "limit_exceeded"))
        return this.#conclude(await this.#withoutResult(verdict, error));
      this.#warn("has an outcome that was refused", error);
      const isFinal = [400, 403, 413].includes(Number(error.fields.status));
      const reason = `its outcome was refused: ${error.code}: ${error.message}`;
      await this.#settle({ verdict: isFinal ? "dead" : "nack", error: reason });
    }
  }

  #header(name: string): string | undefined {
    return (this.event.data.headers as Record<string, string> | undefined)?.[name];
  }

  #settle(verdict: Verdict): Promise<number> {
    return this.member.settle({ receipt: this.event.receipt, ...verdict });
  }

  #warn(what: string, cause: unknown): void {
    const { revision, topic } = this.event;
    this.member.transport.warn(
      `${this.#isJob ? "job" : "event"} ${revision} (${topic}) ${what}`,
      cause,
    );
  }
}

function lossOf(cause: unknown): TremulaError {
  if (hasCode(cause, "cancelled")) return cause;
  return new DefiniteError("lease_lost", messageOf(cause), {}, { cause });
}
