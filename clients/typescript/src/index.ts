/// <reference lib="es2020" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

export { Client } from "./client.js";
export { Effect, del, increment, publish, put, submit } from "./effects.js";
export { DefiniteError, OutcomeUnknown, TremulaError } from "./errors.js";
export { GiveUp, Retry, Snooze, complete } from "./handlers.js";
export { parseJson, stringifyJson } from "./json.js";

export type * as api from "./api.generated.js";
export type {
  Condition,
  GroupOptions,
  HookCallOptions,
  QueueOptions,
  RunOptions,
  StreamOptions,
  SubmitOptions,
  Transaction,
} from "./client.js";
export type { DeleteOptions, JobOptions, PublishOptions, PutOptions } from "./effects.js";
export type { Entry, Event } from "./events.js";
export type { Completion, Delivery, Handler, Job } from "./handlers.js";
export type { JobHandle } from "./jobs.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Lock, LockOptions } from "./lock.js";
export type { CallOptions, ClientOptions, WorkOptions, WriteOptions } from "./options.js";
export type { Subscription } from "./subscription.js";
