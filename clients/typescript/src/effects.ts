/** Writes that are applied atomically: in a transaction, or with the completion of a job. */

import type * as api from "./api.generated.js";
import { DefiniteError, malformed, refuseUnknown } from "./errors.js";
import { stringifyJson } from "./json.js";
import { type Camel, JSON_TYPE, dueIn, exact, isBinary, snakeCase, toBase64 } from "./values.js";

/** One write. The constructor takes any effect of the HTTP API. */
export class Effect {
  constructor(readonly operation: api.JsonEffect) {}

  /** Refuse to become part of a result, where the effect would never be applied. */
  toJSON(): never {
    throw new DefiniteError(
      "nested_effect",
      "an effect inside a value is not applied; return complete(result, effects)",
    );
  }
}

export interface DeleteOptions {
  /** Fail with `revision_mismatch` unless the key is at this revision. 0: it must not exist. */
  expectedRevision?: api.Integer;
}

export interface ExpiryOptions {
  ttlMs?: number;
  /** A lease or its id. The key is deleted when the lease ends. */
  lease?: string | { id: string };
}

export interface PutOptions extends DeleteOptions, ExpiryOptions {
  /** An existing key keeps its TTL or lease, and `ttlMs` or `lease` applies only to a new one. */
  keepTtl?: boolean;
}

export interface PayloadOptions {
  contentType?: string;
  headers?: Record<string, string>;
}

export interface PublishOptions extends PayloadOptions, Camel<api.PublishOptions> {
  /** Events with the same key stay in order. */
  key?: string;
  /** Publish later. The result is then the id of the delayed event. */
  delayMs?: number;
}

export interface JobOptions extends PayloadOptions, Camel<api.JobOptions> {}

/** Write a key. Bytes are stored unchanged, a string as UTF-8, and any other value as JSON. */
export function put(key: string, value: unknown, options: PutOptions = {}): Effect {
  const { ttlMs, lease, keepTtl, expectedRevision, ...rest } = options;
  refuseUnknown(rest);
  return new Effect({
    put: {
      key,
      value: toBase64(value),
      value_encoding: "base64",
      ttl_ms: ttlMs,
      lease: leaseId(lease),
      keep_ttl: keepTtl || undefined,
      expected_revision: expectedRevision,
    },
  });
}

/** Delete a key. */
export function del(key: string, { expectedRevision, ...rest }: DeleteOptions = {}): Effect {
  refuseUnknown(rest);
  return new Effect({ delete: { key, expected_revision: expectedRevision } });
}

/** Add to the integer in a key. A missing key counts as 0. It never conflicts. */
export function increment(key: string, amount: api.Integer = 1, ifNew: ExpiryOptions = {}): Effect {
  const { ttlMs, lease, ...rest } = ifNew;
  refuseUnknown(rest);
  return new Effect({
    increment: { key, amount: exact(amount), ttl_ms: ttlMs, lease: leaseId(lease) },
  });
}

/** Publish an event. The payload is stored like the value of `put`. */
export function publish(topic: string, payload: unknown, options: PublishOptions = {}): Effect {
  const { key, delayMs, contentType, headers, ...rest } = options;
  const isJson = typeof payload !== "string" && !isBinary(payload);
  const event = {
    topic,
    key,
    payload: toBase64(payload),
    payload_encoding: "base64" as const,
    content_type: contentType ?? (isJson ? JSON_TYPE : null),
    headers,
    options: snakeCase<api.PublishOptions>(rest),
  };
  return new Effect(
    delayMs === undefined
      ? { publish: event }
      : { publish_later: { ...event, delay_ms: dueIn(delayMs) } },
  );
}

/** Submit a job. A payload of bytes is stored unchanged, and any other as JSON. */
export function submit(
  queue: string,
  name: string,
  payload: unknown = null,
  options: JobOptions = {},
): Effect {
  const { contentType, headers, ...rest } = options;
  const job = { queue, name, headers, ...jobPayload(payload, contentType) };
  return new Effect({ "job.submit": { ...job, options: snakeCase<api.JobOptions>(rest) } });
}

/** Encode a job's payload as the Python client does, so that workers in both languages read it. */
export function jobPayload(payload: unknown, contentType?: string) {
  const isRaw = isBinary(payload) || (typeof payload === "string" && contentType !== undefined);
  return {
    payload: toBase64(isRaw ? payload : stringifyJson(payload)),
    payload_encoding: "base64" as const,
    content_type: contentType ?? (isRaw ? undefined : JSON_TYPE),
  };
}

export function leaseId(lease: PutOptions["lease"]): string | undefined {
  const id = typeof lease === "string" ? lease : lease?.id;
  if (lease && id === undefined) throw malformed("lease must be an awaited lease, or its id");
  return id;
}

export function operationsOf(effects: readonly Effect[]): api.JsonEffect[] {
  if (!Array.isArray(effects) || !effects.every((each) => each instanceof Effect)) {
    throw malformed("expected an array of effects, from put(), del(), publish() or submit()");
  }
  return effects.map((effect) => effect.operation);
}
