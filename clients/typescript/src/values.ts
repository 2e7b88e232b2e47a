/** Convert between the values of a program and those of the HTTP API. */

import { isAnyArrayBuffer } from "node:util/types";
import type { Integer } from "./api.generated.js";
import { malformed } from "./errors.js";
import { parseJson, stringifyJson } from "./json.js";

export const JSON_TYPE = "application/json";

/** Stored bytes: the value of a key, or the payload of an event or job. */
export class Content {
  constructor(readonly bytes: Uint8Array) {}

  /** Decode the bytes as UTF-8. Throws if they are not. */
  text(): string {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(this.bytes);
  }

  /** Decode the bytes as JSON, with bigints for integers from 2^53. `T` is not checked. */
  json<T = unknown>(): T {
    return parseJson<T>(this.text());
  }
}

export function isBinary(value: unknown): value is ArrayBufferView | ArrayBufferLike {
  return ArrayBuffer.isView(value) || isAnyArrayBuffer(value);
}

/** Keep bytes as they are, and encode a string as UTF-8 and any other value as JSON. */
export function toBytes(value: unknown): Uint8Array {
  if (isAnyArrayBuffer(value)) return Buffer.from(value);
  if (ArrayBuffer.isView(value))
    return Buffer.from(value.buffer, value.byteOffset, value.byteLength);
  return Buffer.from(typeof value === "string" ? wellFormed(value) : stringifyJson(value));
}

export function toBase64(value: unknown): string {
  return Buffer.from(toBytes(value)).toString("base64");
}

/** Return the bytes of a field of a response, given its `_encoding` field. */
export function fromField(text: unknown, encoding: unknown): Uint8Array {
  return Buffer.from(String(text ?? ""), encoding === "base64" ? "base64" : "utf-8");
}

export function wellFormed(text: string): string {
  if (!/\p{Surrogate}/u.test(text)) return text;
  throw malformed("a string has a lone surrogate, which UTF-8 cannot encode");
}

/** Return an id or a revision, unless it may have been rounded. */
export function exact(value: Integer): bigint {
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return BigInt(value);
  throw malformed(`expected an integer, as a bigint from 2^53, got the ${typeof value} ${value}`);
}

type CamelName<S> = S extends `${infer A}_${infer B}` ? `${A}${Capitalize<CamelName<B>>}` : S;

/** The options of the HTTP API, with names such as `maxAttempts` for `max_attempts`. */
export type Camel<T> = { [K in keyof T as CamelName<K>]: T[K] };

/** The time until a deadline is negative once that has passed, which means "at once". */
export function dueIn<T>(delayMs: T): T | 0 {
  return typeof delayMs === "number" && delayMs < 0 ? 0 : delayMs;
}

export function snakeCase<T>(options: Camel<T>): T {
  const entries = Object.entries(options).map(([name, value]) => [
    name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`),
    name === "delayMs" ? dueIn(value) : value,
  ]);
  return Object.fromEntries(entries);
}
