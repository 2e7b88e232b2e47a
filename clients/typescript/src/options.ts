/** The options of a client and of its calls. */

import type { Routes } from "./api.generated.js";

export interface ClientOptions {
  /** The URLs of gateways. Default: `TREMULA_API`, separated by commas, or the local gateway. */
  endpoints?: string | readonly string[];
  /** A function is called for each attempt. Default, only without `endpoints`: `TREMULA_TOKEN`. */
  token?: string | (() => string | Promise<string>);
  /** The contents of PEM files: a private CA, and a client certificate with its key. */
  tls?: { [name in "ca" | "cert" | "key"]?: string | Uint8Array };
  /** Allow sending the token to another machine without TLS. */
  insecure?: boolean;
  /** The time limit of a call, with all its retries. Default: 20 s. */
  requestTimeoutMs?: number;
  /** How long a gateway may be silent before the next one is tried. Default: 3 s. */
  attemptTimeoutMs?: number;
  /** Gets the problems that no call throws, such as failed jobs. Default: `console.warn`. */
  onWarning?: (message: string, cause: unknown) => void;
}

export interface CallOptions {
  signal?: AbortSignal;
}

export interface WriteOptions extends CallOptions {
  /** Calls with the same key apply once within 24 hours. Default: a new key for each call. */
  idempotencyKey?: string;
}

export interface WorkOptions {
  /** How many handlers run at once. Default: 1. */
  concurrency?: number;
  /** Stops the worker. Without it, SIGTERM and SIGINT do. */
  signal?: AbortSignal;
  /** How long running handlers may continue after that. Default: 5 s. */
  graceMs?: number;
}

export type Route = keyof Routes;
export type Input<R extends Route> = Routes[R]["input"] & { headers?: Record<string, string> };
export type Output<R extends Route> = Routes[R]["output"];
export type Body<R extends Route> = Input<R> extends { body?: infer B } ? NonNullable<B> : never;
