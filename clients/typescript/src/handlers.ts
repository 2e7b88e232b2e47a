/** What a handler gets, and what its return value or exception means. */

import { types } from "node:util";
import type * as api from "./api.generated.js";
import { describeFailure } from "./causes.js";
import { Effect } from "./effects.js";
import { inRange, malformed } from "./errors.js";
import { Event } from "./events.js";
import { parseJson, stringify } from "./json.js";
import type { Member } from "./member.js";
import { dueIn, isBinary, toBase64, toBytes } from "./values.js";

const RESULT_BYTES_MAX = 1024 * 1024;

export type Verdict = Omit<api.Settlement, "receipt">;

/** Returns, or resolves to, a result, an effect, an array of effects, or `complete(...)`. */
export type Handler<T> = (delivery: T) => unknown;

/** An event that is leased to this process. */
export class Delivery extends Event {
  /** Counts from 1. */
  readonly attempt: number;
  /** Aborted with `timeout`, `cancelled`, `lease_lost` or `stopping` when the handler must stop. */
  readonly signal: AbortSignal;

  /** @internal */
  constructor(fields: api.Leased, signal: AbortSignal) {
    super(fields);
    this.attempt = Number(fields.attempt);
    this.signal = signal;
  }
}

/** A job that is leased to this process. */
export class Job extends Delivery {
  readonly id = this.revision;
  readonly name = this.topic;
  readonly queue: string;
  readonly #member: Member;
  readonly #receipt: string;

  /** @internal */
  constructor(fields: api.Leased, signal: AbortSignal, queue: string, member: Member) {
    super(fields, signal);
    this.queue = queue;
    this.#member = member;
    this.#receipt = fields.receipt;
  }

  /** Report progress, and add a line to the job's log. Return false if the job was cancelled. */
  async progress(percent: number | null, line = ""): Promise<boolean> {
    return this.#member.report(this.queue, this.#receipt, percent && Math.floor(percent), line);
  }
}

/** Throw this to make the job or event a dead letter, without further attempts. */
export class GiveUp extends Error {
  override readonly name = "GiveUp";
}

/** Throw this to run again after a delay. The attempt does not count. */
export class Snooze extends Error {
  override readonly name = "Snooze";

  constructor(readonly delayMs: number) {
    super(`snoozed for ${inRange("delayMs", dueIn(delayMs), 0, Number.MAX_SAFE_INTEGER)} ms`);
  }
}

/** Throw this to fail the attempt, and retry after a delay or the backoff. The attempt counts. */
export class Retry extends Error {
  override readonly name = "Retry";

  constructor(
    readonly delayMs?: number,
    options?: { cause?: unknown },
  ) {
    super("the handler asked for another attempt", options);
    if (delayMs !== undefined) inRange("delayMs", dueIn(delayMs), 0, Number.MAX_SAFE_INTEGER);
  }
}

export class Completion {
  constructor(
    readonly result: unknown,
    readonly effects: readonly Effect[],
  ) {}
}

/** Return this from a handler to store a result and apply effects, atomically and exactly once. */
export function complete(result: unknown, effects: readonly Effect[]): Completion {
  return new Completion(result, effects);
}

/** Encode a job's result, or throw why the cluster cannot store it. */
export function encodeResult(result: unknown, onLoss: (loss: TypeError) => void): Verdict {
  const encoded = isBinary(result) ? toBytes(result) : stringify(result, onLoss);
  const size = Buffer.byteLength(encoded);
  if (size > RESULT_BYTES_MAX)
    throw malformed(`it has ${size} bytes, and the limit is ${RESULT_BYTES_MAX}`);
  // A copy, because the program may change the value before it is sent.
  if (typeof encoded === "string") return { result: parseJson(encoded) };
  return { result: toBase64(encoded), result_encoding: "base64" };
}

/** Split what a handler returned into its result and its effects. */
export function completionOf(returned: unknown): Completion {
  if (returned instanceof Completion) return returned;
  if (types.isGeneratorObject(returned))
    throw malformed("a generator is not run; return an array of effects");
  const items = Array.isArray(returned) ? returned : [returned];
  return items.some((each) => each instanceof Effect)
    ? complete(undefined, items)
    : complete(returned, []);
}

/** Encode what a handler threw. */
export function failure(thrown: unknown): Verdict {
  if (thrown instanceof Snooze) return { verdict: "later", delay_ms: dueIn(thrown.delayMs) };
  if (thrown instanceof Retry && thrown.delayMs !== undefined)
    return { verdict: "nack", delay_ms: dueIn(thrown.delayMs), error: describeFailure(thrown) };
  return { verdict: thrown instanceof GiveUp ? "dead" : "nack", error: describeFailure(thrown) };
}
