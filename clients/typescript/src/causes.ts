/** Describe a failure with its causes, which `stack` omits: `fetch` only says "fetch failed". */

import { inspect } from "node:util";
import { isError, messageOf } from "./errors.js";

/** The cluster keeps no more of an error. */
const ERROR_BYTES_MAX = 4_096;
const ERRORS_MAX = 8;

/** Return the stacks of an error and its causes. Each has a share of the space. */
export function describeFailure(thrown: unknown): string {
  const stacks = withCauses(thrown).map((each, index) =>
    index ? `\nCaused by: ${stackOf(each)}` : stackOf(each),
  );
  const share = Math.floor(ERROR_BYTES_MAX / stacks.length);
  return stacks.map((stack) => truncate(stack, share)).join("");
}

/** Return the messages of an error and its causes, without those that it already quotes. */
export function summarizeFailure(thrown: unknown): string {
  return withCauses(thrown)
    .map((each) => (isError(each) || typeof each === "string" ? messageOf(each) : stackOf(each)))
    .reduce((text, message) => (text.includes(message) ? text : `${text}: ${message}`));
}

function withCauses(thrown: unknown): unknown[] {
  const found = new Set([thrown]); // The loop also visits what it adds, and a cycle adds nothing.
  for (const each of found) {
    if (!isError(each)) continue;
    // An AggregateError has `errors`, and a SuppressedError has `error` and `suppressed`.
    const { errors, error, suppressed } = each as Error & Record<string, unknown>;
    for (const cause of [each.cause, ...[errors, error, suppressed].flat().filter(isError)]) {
      if (cause != null && found.size < ERRORS_MAX) found.add(withoutSecrets(cause));
    }
  }
  return [...found];
}

/** Keep little of a cause that is not an error. It may be a request with its credentials. */
function withoutSecrets(cause: object): unknown {
  if (typeof cause !== "object" || isError(cause)) return cause;
  const names = ["name", "message", "code", "status", "reason"].filter((name) => name in cause);
  return Object.fromEntries(names.map((name) => [name, Reflect.get(cause, name)]));
}

function stackOf(thrown: unknown): string {
  if (!isError(thrown)) return inspect(thrown, { depth: 0 });
  // Not the properties of an error: those of HTTP libraries contain credentials.
  const stack = String(thrown.stack ?? thrown);
  return stack.includes(thrown.message) ? stack : `${thrown.message}\n${stack}`;
}

/** Cut between characters, and replace lone surrogates. */
function truncate(text: string, bytesMax: number): string {
  const buffer = Buffer.alloc(bytesMax);
  return buffer.toString("utf-8", 0, buffer.write(text));
}
