/** The client's methods. */

import type * as api from "./api.generated.js";
import type { Run } from "./attempt.js";
import * as effects from "./effects.js";
import { hasCode, malformed, refuseUnknown } from "./errors.js";
import { Entry } from "./events.js";
import { Delivery, type Handler, Job } from "./handlers.js";
import { JobHandle } from "./jobs.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { Lock, type LockOptions } from "./lock.js";
import type {
  Body,
  CallOptions,
  ClientOptions,
  Input,
  Output,
  Route,
  WorkOptions,
  WriteOptions,
} from "./options.js";
import { Subscription } from "./subscription.js";
import { Transport } from "./transport.js";
import {
  type Camel,
  JSON_TYPE,
  exact,
  fromField,
  isBinary,
  snakeCase,
  toBase64,
  toBytes,
} from "./values.js";
import { Worker } from "./worker.js";

/** A position after every event, from which a read returns only the newest revision. */
const END_OF_LOG = 2n ** 63n - 2n;

/** A key has this revision (0: it does not exist) or this value, or a lock's `fence` holds. */
export type Condition =
  | { key: string; revision: api.Integer }
  | { key: string; value: unknown }
  | { lock: string; token: api.Integer };

export interface Transaction {
  if?: readonly Condition[];
  then?: readonly effects.Effect[];
  else?: readonly effects.Effect[];
}

export interface StreamOptions extends CallOptions {
  /** Start after this revision. Default: the newest one. */
  after?: api.Integer;
}

export interface HookCallOptions extends WriteOptions {
  /** The calls and events of one key are handled in order. */
  key?: string;
  /** Required unless the handler has exactly one. */
  topic?: string;
  /** After this time, the call fails with `call_expired`. Default: 10 s. */
  timeoutMs?: number;
}

type JobFields = Omit<
  Body<"POST /queues/{queue}/jobs">,
  "name" | "payload" | "payload_encoding" | "content_type"
>;
type GroupFields = Omit<
  Body<"PUT /groups/{group}">,
  "pattern" | "mode" | "partitions" | "cooldown"
>;
type QueueFields = Body<"PUT /queues/{queue}">;
type RunFields = Omit<Body<"POST /queues/{queue}/runs">, "name" | "input">;
export type RunOptions = Camel<RunFields> & WriteOptions;
export type SubmitOptions = Camel<JobFields> & effects.PayloadOptions & WriteOptions;
export type GroupOptions = Camel<GroupFields> & WriteOptions;
export type QueueOptions = Camel<QueueFields> & WriteOptions;

/** A client of a cluster's gateways. It connects on first use; share one in a process. */
export class Client implements AsyncDisposable {
  readonly #transport: Transport;

  constructor(options: ClientOptions = {}) {
    this.#transport = new Transport(options);
  }

  /** Read a key, or return null if it does not exist. */
  async get(key: string, options?: CallOptions): Promise<Entry | null> {
    try {
      // A key goes in the query, which no proxy normalizes. The response is then a single key.
      const found: unknown = await this.#transport.send(
        "GET /kv",
        { query: { key: text("key", key) } },
        options,
      );
      return new Entry(found as api.Key);
    } catch (error) {
      if (hasCode(error, "unknown_key")) return null;
      throw error;
    }
  }

  /** Iterate over the keys with a prefix, in order. Each page is a separate read. */
  async *list(prefix = "", { signal, ...rest }: CallOptions = {}): AsyncGenerator<Entry, void> {
    refuseUnknown(rest);
    let page: api.Keys | undefined;
    do {
      page = await this.#transport.send(
        "GET /kv",
        { query: { prefix, after: page?.keys.at(-1)?.key } },
        { signal },
      );
      for (const key of page.keys) yield new Entry(key);
    } while (page.more);
  }

  /** Store bytes unchanged, a string as UTF-8, or any other value as JSON. Return the revision. */
  async put(
    key: string,
    value: unknown,
    options: effects.PutOptions & WriteOptions = {},
  ): Promise<bigint> {
    const [{ ttlMs, lease, keepTtl, expectedRevision, ...rest }, call] = split(options);
    refuseUnknown(rest);
    const query = {
      key: text("key", key),
      ttl_ms: ttlMs,
      lease: effects.leaseId(lease),
      keep_ttl: keepTtl || undefined,
    };
    const input = { query, headers: ifMatch(expectedRevision), body: toBytes(value) };
    return BigInt((await this.#transport.send("PUT /kv", input, call)).revision);
  }

  /** Delete a key, and return whether it existed. */
  async delete(key: string, options: effects.DeleteOptions & WriteOptions = {}): Promise<boolean> {
    const [{ expectedRevision, ...rest }, call] = split(options);
    refuseUnknown(rest);
    const input = { query: { key: text("key", key) }, headers: ifMatch(expectedRevision) };
    return (await this.#transport.send("DELETE /kv", input, call)).existed;
  }

  /** Add to the integer in a key, and return the sum. A missing key counts as 0. */
  async increment(
    key: string,
    amount: api.Integer = 1,
    options: effects.ExpiryOptions & WriteOptions = {},
  ): Promise<bigint> {
    const [ifNew, call] = split(options);
    const body = effects.increment(text("key", key), amount, ifNew).operation.increment!;
    return BigInt((await this.#transport.send("POST /increment", { body }, call)).value);
  }

  /** Atomically apply `then` if all conditions hold, and otherwise `else`. */
  async txn(transaction: Transaction, options?: WriteOptions): Promise<api.Transacted> {
    const { if: conditions = [], then = [], else: otherwise = [], ...rest } = transaction;
    refuseUnknown(rest);
    const body = {
      if: conditions.map(encodeCondition),
      then: effects.operationsOf(then),
      else: effects.operationsOf(otherwise),
    };
    const { succeeded, results } = await this.#transport.send("POST /txn", { body }, options);
    return { succeeded, results: results.map(withBigints) };
  }

  /** Publish an event, and return its revision. The payload is stored like the value of `put`. */
  async publish(
    topic: string,
    payload: unknown,
    options: effects.PublishOptions & WriteOptions = {},
  ): Promise<bigint> {
    const [fields, call] = split(options);
    const { publish: now, publish_later: later } = effects.publish(
      topic,
      payload,
      fields,
    ).operation;
    if (later)
      return BigInt((await this.#transport.send("POST /delayed", { body: later }, call)).id);
    return BigInt((await this.#transport.send("POST /events", { body: now! }, call)).revision);
  }

  /** Call a hook, and return its result. A refusal has the code `declined`. `T` is not checked. */
  async call<T = unknown>(
    handler: string,
    payload: unknown = null,
    options: HookCallOptions = {},
  ): Promise<T> {
    const [{ key, topic, timeoutMs = 10_000, ...rest }, call] = split(options);
    refuseUnknown(rest);
    const textType = typeof payload === "string" ? "text/plain" : JSON_TYPE;
    const input = {
      path: { handler: text("handler", handler) },
      query: { key, topic, timeout_ms: timeoutMs },
      headers: { "content-type": isBinary(payload) ? "application/octet-stream" : textType },
      body: toBytes(payload),
    };
    const route = "POST /handlers/{handler}/call";
    const called = await this.#transport.send(route, input, { ...call, waitMs: timeoutMs });
    const { result, result_encoding: encoding } = called;
    return (encoding ? fromField(result, encoding) : result) as T;
  }

  /** Follow the topics that match a pattern. It includes every event after this call resolves. */
  async subscribe(
    pattern: string,
    { after, signal, ...rest }: StreamOptions = {},
  ): Promise<Subscription> {
    refuseUnknown(rest);
    const query = { pattern: text("pattern", pattern), after: END_OF_LOG };
    const { newest } = await this.#transport.send("GET /events", { query }, { signal });
    return new Subscription(this.#transport, { pattern }, exact(after ?? newest), signal);
  }

  /** Follow the keys with a prefix. It includes every change after this call resolves. */
  async watch(
    prefix: string,
    { after, signal, ...rest }: StreamOptions = {},
  ): Promise<Subscription> {
    refuseUnknown(rest);
    const query = { prefix: text("prefix", prefix), limit: 1, keys_only: true };
    const { revision } = await this.#transport.send("GET /kv", { query }, { signal });
    return new Subscription(this.#transport, { prefix }, exact(after ?? revision), signal);
  }

  /** Create a competing consumer group, unless it exists. */
  async createGroup(group: string, pattern: string, options: GroupOptions = {}): Promise<void> {
    const [fields, call] = split(options);
    const body = { pattern, mode: "competing" as const, ...snakeCase<GroupFields>(fields) };
    await this.#transport.send("PUT /groups/{group}", { path: { group }, body }, call);
  }

  /** Handle the events of a group. Resolves when the consumer has stopped and drained. */
  async consume(
    group: string,
    handler: Handler<Delivery>,
    options: WorkOptions = {},
  ): Promise<void> {
    if (typeof handler !== "function") throw malformed("the handler must be a function");
    const run: Run = (event, signal) => handler(new Delivery(event, signal));
    await new Worker(this.#transport, { group }, run, options).run();
  }

  /** Create a queue, or change the given options. */
  async defineQueue(queue: string, options: QueueOptions = {}): Promise<void> {
    const [fields, call] = split(options);
    const body = snakeCase<QueueFields>(fields);
    await this.#transport.send("PUT /queues/{queue}", { path: { queue }, body }, call);
  }

  /** Submit a job. A payload of bytes is stored unchanged, and any other as JSON. */
  async submit(
    queue: string,
    name: string,
    payload: unknown = null,
    options: SubmitOptions = {},
  ): Promise<JobHandle> {
    const [{ contentType, ...fields }, call] = split(options);
    const body = {
      ...snakeCase<JobFields>(fields),
      name,
      ...effects.jobPayload(payload, contentType),
    };
    const job = await this.#transport.send(
      "POST /queues/{queue}/jobs",
      { path: { queue }, body },
      call,
    );
    return new JobHandle(this.#transport, queue, job.id, job.is_new);
  }

  /** Return the handle of an existing job. */
  job(queue: string, id: api.Integer): JobHandle {
    return new JobHandle(this.#transport, queue, id);
  }

  /** Run jobs with one handler, or one per job name. Resolves when it has stopped and drained. */
  async work(
    queue: string,
    handlers: Handler<Job> | Record<string, Handler<Job>>,
    options: WorkOptions = {},
  ): Promise<void> {
    const handler = typeof handlers === "function" ? handlers : byName(handlers);
    const run: Run = (event, signal, member) => handler(new Job(event, signal, queue, member));
    await new Worker(this.#transport, { queue: text("queue", queue) }, run, options).run();
  }

  /** Start a workflow with a JSON input. Starting it again with the same `id` returns that run. */
  async startWorkflow(
    queue: string,
    name: string,
    input?: unknown,
    options: RunOptions = {},
  ): Promise<JobHandle> {
    const [fields, call] = split(options);
    const request = { path: { queue }, body: { ...snakeCase<RunFields>(fields), name, input } };
    const run = await this.#transport.send("POST /queues/{queue}/runs", request, call);
    return new JobHandle(this.#transport, queue, run.id, run.is_new);
  }

  /** Return the run that was started with this id, or throw `unknown_job`. */
  async findRun(
    queue: string,
    name: string,
    id: string,
    options?: CallOptions,
  ): Promise<JobHandle> {
    const input = { path: { queue, run: `${name}/${id}` }, query: { limit: 1 } };
    const run = await this.#transport.send("GET /queues/{queue}/runs/{run}", input, options);
    return this.job(queue, run.id);
  }

  /** Grant a lease, and renew it until it is revoked. */
  async lease({ ttlMs = 10_000, signal, ...rest }: LeaseOptions = {}): Promise<Lease> {
    refuseUnknown(rest);
    return Lease.grant(this.#transport, ttlMs, signal);
  }

  /** Wait for a lock, in order of arrival. It is not reentrant. */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return Lock.acquire(this.#transport, name, options);
  }

  /** Call any route of the HTTP API except streams, with failover and safe retries. */
  async request<R extends Exclude<Route, "GET /events/stream">>(
    route: R,
    input: Input<R>,
    options?: WriteOptions,
  ): Promise<Output<R>> {
    type Wait = { wait?: api.Integer };
    const { query, body } = (input ??= {}) as { query?: Wait; body?: Wait };
    const waitMs = Number(query?.wait ?? body?.wait ?? 0) * 1000;
    return this.#transport.send(route, input, { ...options, waitMs });
  }

  /** Drain workers, revoke leases and locks, end subscriptions, and fail the remaining calls. */
  close(): Promise<void> {
    return this.#transport.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

/** Separate the options of an operation from those of its request. */
function split<T extends WriteOptions>({ signal, idempotencyKey, ...rest }: T) {
  return [rest, { signal, idempotencyKey }] as const;
}

/** Refuse a missing name, which the gateway would take to mean everything. */
function text(name: string, value: string): string {
  if (typeof value === "string") return value;
  throw malformed(`${name} must be a string, got ${typeof value}`);
}

function ifMatch(revision?: api.Integer): Record<string, string> {
  return revision === undefined ? {} : { "if-match": `"${exact(revision)}"` };
}

function encodeCondition(condition: Condition): api.Condition {
  if (!("value" in condition)) return condition;
  return { ...condition, value: toBase64(condition.value), value_encoding: "base64" };
}

/** Give the revisions and ids in an effect's result the type that they have everywhere else. */
function withBigints(result: unknown): unknown {
  if (Array.isArray(result)) return result.map(withBigints);
  return typeof result === "number" ? BigInt(result) : result;
}

function byName(handlers: Record<string, Handler<Job>>): Handler<Job> {
  const names = Object.keys(handlers ?? {});
  if (!names.length || names.some((name) => typeof handlers[name] !== "function")) {
    throw malformed("expected a function, or an object with a function for each job name");
  }
  return (job) => {
    if (Object.hasOwn(handlers, job.name)) return handlers[job.name]!(job);
    throw new Error(`this worker has no handler for "${job.name}", only for ${names.join(", ")}`);
  };
}
