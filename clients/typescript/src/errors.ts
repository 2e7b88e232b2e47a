/** Errors, split by what the caller may conclude. */

import { types } from "node:util";
import type { Problem } from "./api.generated.js";

/** The fields of an error, as the error reference lists them for its kind. */
export type ErrorFields = Partial<Problem> & Record<string, unknown>;

/** A request failed. It is either a `DefiniteError` or an `OutcomeUnknown`. */
export abstract class TremulaError extends Error {
  constructor(
    /** A stable name to branch on, such as `revision_mismatch` or `forbidden`. */
    readonly code: string,
    message: string,
    readonly fields: ErrorFields = {},
    options?: { cause?: unknown },
  ) {
    super(message, options);
  }
}

/** The request did not change anything, and never will. */
export class DefiniteError extends TremulaError {
  override readonly name = "DefiniteError";
}

/** The write may have been applied, or may still be. */
export class OutcomeUnknown extends TremulaError {
  override readonly name = "OutcomeUnknown";

  constructor(
    cause: unknown,
    /** Repeat the call with this option, and the write applies once. */
    readonly idempotencyKey?: string,
  ) {
    const { code, fields } =
      cause instanceof TremulaError ? cause : { code: "aborted", fields: {} };
    const advice = idempotencyKey ? "; repeat it with this error's idempotencyKey" : "";
    const message = `the write may have been applied${advice} (${messageOf(cause)})`;
    super(code, message, { ...fields, outcome: "unknown" }, { cause });
  }
}

export function malformed(message: string, options?: { cause: unknown }): DefiniteError {
  return new DefiniteError("malformed", message, {}, options);
}

export function hasCode(error: unknown, ...codes: string[]): error is TremulaError {
  return error instanceof TremulaError && codes.includes(error.code);
}

/** Also recognizes errors from another realm, such as Node's own under Jest. */
export function isError(value: unknown): value is Error {
  return value instanceof Error || types.isNativeError(value);
}

export function messageOf(error: unknown): string {
  return isError(error) ? error.message : String(error);
}

/** Return whether the same request may succeed soon, or at another endpoint. */
export function isTemporary(error: unknown): error is TremulaError {
  if (!(error instanceof TremulaError)) return false;
  if (["quota_exceeded", "idempotency_keys_full", "call_expired"].includes(error.code))
    return false;
  // A gateway that shuts down ends its last requests with a plain 500.
  return (
    ["unreachable", "timeout", "closed", "session_expired", "http_500"].includes(error.code) ||
    [408, 429, 502, 503, 504].includes(Number(error.fields.status))
  );
}

/** Return a numeric option, or throw if it is out of range. */
export function inRange(name: string, value: number, min: number, max = Infinity): number {
  if ((Number.isInteger(value) || value === Infinity) && value >= min && value <= max) return value;
  throw malformed(`${name} must be an integer from ${min} to ${max}, got ${String(value)}`);
}

/** Refuse the options that are left after destructuring: an ignored typo could drop a safeguard. */
export function refuseUnknown(rest: Record<string, never>): void {
  const [name] = Object.keys(rest);
  if (name !== undefined) throw malformed(`unknown option "${name}"`);
}
