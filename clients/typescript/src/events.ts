/** Events, and the keys whose changes they report. */

import type * as api from "./api.generated.js";
import { Content, fromField } from "./values.js";

/** A key with its value. */
export class Entry extends Content {
  readonly key: string;
  readonly revision: bigint;
  readonly createRevision: bigint;
  readonly version: number;
  readonly expiresMs: number | null;
  readonly lease: string | null;

  /** @internal */
  constructor(fields: api.Key) {
    super(fromField(fields.value, fields.value_encoding));
    this.key = fields.key;
    this.revision = BigInt(fields.revision);
    this.createRevision = BigInt(fields.create_revision);
    this.version = Number(fields.version);
    this.expiresMs = fields.expires_ms === null ? null : Number(fields.expires_ms);
    this.lease = fields.lease;
  }
}

/** An event. Its content is the published payload or the written value, and otherwise empty. */
export class Event extends Content {
  readonly revision: bigint;
  readonly topic: string;
  readonly key: string | null;
  readonly timeMs: number;
  readonly actor: string | null;
  readonly traceparent: string | null;
  readonly contentType: string | null;
  readonly headers: Record<string, string>;
  /** The fields that the event reference lists for the topic. */
  readonly data: Record<string, unknown>;

  /** @internal */
  constructor({ data, ...fields }: api.Event) {
    const name = "payload_encoding" in data ? "payload" : "value";
    super(fromField(data[name], data[`${name}_encoding`]));
    this.revision = BigInt(fields.revision);
    this.topic = fields.topic;
    this.key = fields.key;
    this.timeMs = Number(fields.time_ms);
    this.actor = fields.actor;
    this.traceparent = fields.traceparent;
    this.contentType = (data.content_type ?? null) as string | null;
    this.headers = (data.headers ?? {}) as Record<string, string>;
    this.data = data;
  }

  /** Whether it reports that a key was deleted or has expired. */
  get isDelete(): boolean {
    return this.topic === "hooks.kv.delete_committed" || this.topic === "hooks.kv.ttl_expired";
  }
}
