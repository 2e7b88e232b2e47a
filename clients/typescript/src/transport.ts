/** Send requests with failover and retries, and track whether a failed write may have happened. */

import { randomUUID } from "node:crypto";
import { KEYED_ROUTES } from "./api.generated.js";
import { summarizeFailure } from "./causes.js";
import { Endpoint, type Request, encodeRequest, readResponse } from "./endpoint.js";
import {
  DefiniteError,
  OutcomeUnknown,
  hasCode,
  inRange,
  isTemporary,
  malformed,
  refuseUnknown,
} from "./errors.js";
import type { ClientOptions, Input, Output, Route, WriteOptions } from "./options.js";
import { Limiter, Scope, abortable, sleep } from "./tasks.js";

/** How long one long poll waits. A paused gateway goes unnoticed for this much longer. */
export const POLL_MS = 2_000;
/** How long a gateway may take for its first response before the next one is probed too. */
const FALLBACK_DELAY_MS = 250;
const BACKOFF_MS_MAX = 1_000;
/** How often a call that waits through an outage reports it. */
const WARNING_MS = 15_000;

export interface SendOptions extends WriteOptions {
  /** Repeating this write is harmless, so it needs no idempotency key. */
  isRepeatable?: boolean;
  /** The TTL that this request renews. Several attempts must fit in it. */
  renewsMs?: number;
  /** How long the gateway may hold the request. */
  waitMs?: number;
  /** Never queue it: a fetch must not wait behind calls that wait for its jobs. */
  isUrgent?: boolean;
  timeoutMs?: number;
  onAttempt?: () => void;
}

/** What the attempts of one call have shown so far. */
interface Call {
  request: Request;
  options: SendOptions;
  signal: AbortSignal;
  mayHaveApplied: boolean;
  lastErrors: Map<Endpoint, DefiniteError>;
}

export class Transport {
  readonly attemptTimeoutMs: number;
  readonly warn: (message: string, cause: unknown) => void;
  /** Workers, which `close` drains while their leases and streams still work. */
  readonly workers = new Set<() => Promise<unknown>>();
  /** Leases and streams, which `close` ends while requests still work. */
  readonly resources = new Set<() => unknown>();
  readonly #calls = new Set<Scope>();
  readonly #endpoints: Endpoint[];
  readonly #token: ClientOptions["token"];
  readonly #timeoutMs: number;
  // Together they stay below a gateway's default of 256 requests per caller. They are separate so
  // that neither a burst of calls nor many waits can delay a renewal.
  readonly #limiters = {
    calls: new Limiter(64),
    polls: new Limiter(128),
    renewals: new Limiter(32),
  };
  #current = 0;
  #hasWarnedOfKeys = false;
  #closed?: DefiniteError;

  constructor(options: ClientOptions) {
    if (typeof options !== "object") throw malformed("expected options such as { endpoints }");
    const {
      endpoints,
      token,
      tls,
      insecure,
      requestTimeoutMs,
      attemptTimeoutMs,
      onWarning,
      ...rest
    } = options;
    refuseUnknown(rest);
    // The environment's token must not go to another cluster.
    this.#token = token ?? (endpoints === undefined ? process.env.TREMULA_TOKEN : undefined);
    const given = endpoints ?? (process.env.TREMULA_API || "http://127.0.0.1:7473");
    this.#endpoints = (typeof given === "string" ? given.split(",") : given).map(
      (address) => new Endpoint(address, { tls, insecure, token: this.#token }),
    );
    if (!this.#endpoints.length) throw malformed("endpoints must have at least one URL");
    this.#timeoutMs = inRange("requestTimeoutMs", requestTimeoutMs ?? 20_000, 1);
    this.attemptTimeoutMs = inRange("attemptTimeoutMs", attemptTimeoutMs ?? 3_000, 1);
    this.warn =
      onWarning ?? ((text, cause) => console.warn(`tremula: ${text}: ${summarizeFailure(cause)}`));
  }

  /** The endpoint that all requests use until it fails. */
  get endpoint(): Endpoint {
    if (this.#closed) throw this.#closed;
    return this.#endpoints[this.#current]!;
  }

  /** Move on from an endpoint, and back off once all have failed. `failures` counts from 1. */
  async failOver(failed: Endpoint, failures: number, signal: AbortSignal): Promise<void> {
    const count = this.#endpoints.length;
    this.#avoid(failed);
    if (failures % count) return;
    const delayMs = Math.min(50 * 2 ** (failures / count), BACKOFF_MS_MAX);
    await sleep((delayMs * (1 + Math.random())) / 2, signal);
  }

  async authorize(request: Request, signal: AbortSignal): Promise<Request> {
    const source = this.#token;
    const token =
      typeof source === "function" ? await abortable(Promise.resolve(source()), signal) : source;
    if (!token) return request;
    return { ...request, headers: { ...request.headers, authorization: `Bearer ${token.trim()}` } };
  }

  async send<R extends Route>(
    route: R,
    input: Input<R>,
    options: SendOptions = {},
  ): Promise<Output<R>> {
    const request = encodeRequest(route, input);
    const isWrite = request.method !== "GET" && !options.isRepeatable;
    let key =
      options.idempotencyKey ?? (isWrite && KEYED_ROUTES.has(route) ? randomUUID() : undefined);
    if (key !== undefined) request.headers["idempotency-key"] = key;
    const scope = new Scope(options.signal);
    const call: Call = {
      request,
      options,
      signal: scope.signal,
      mayHaveApplied: false,
      lastErrors: new Map(),
    };
    const timeoutMs = options.timeoutMs ?? this.#timeoutMs + (options.waitMs ?? 0);
    this.#calls.add(scope.abortAfter(timeoutMs, () => timeoutError(call, timeoutMs)));
    const limiter =
      this.#limiters[options.renewsMs ? "renewals" : options.waitMs ? "polls" : "calls"];
    try {
      const retry = (): Promise<unknown> =>
        this.#retry(call, !isWrite || key !== undefined).catch((error) => {
          const isOptional = key !== options.idempotencyKey && !call.mayHaveApplied;
          if (!(isOptional && hasCode(error, "idempotency_keys_full"))) throw error;
          // Keys that the program did not ask for must not limit its writes per day.
          if (!this.#hasWarnedOfKeys)
            this.warn("writes with an unknown outcome cannot be retried", error);
          this.#hasWarnedOfKeys = true;
          key = undefined;
          delete request.headers["idempotency-key"];
          return retry();
        });
      return (await (options.isUrgent ? retry() : limiter.run(retry, scope.signal))) as Output<R>;
    } catch (error) {
      if (hasCode(error, "declined")) throw error; // The idempotency key keeps this outcome.
      // Even a refusal of the retry settles nothing: a paused gateway may still send the first.
      throw isWrite && call.mayHaveApplied ? new OutcomeUnknown(error, key) : error;
    } finally {
      scope.close();
      this.#calls.delete(scope);
    }
  }

  async close(): Promise<void> {
    await Promise.allSettled([...this.workers].map((drain) => drain()));
    await Promise.allSettled([...this.resources].map((end) => end()));
    this.#closed = new DefiniteError("client_closed", "the client is closed; create another");
    for (const call of this.#calls) call.abort(this.#closed);
    for (const endpoint of this.#endpoints) endpoint.close();
  }

  /** Return a function to call after each failure, which warns if the failures last. */
  outageReporter(): (error: unknown) => void {
    let warnedAt = performance.now();
    return (error) => {
      if (performance.now() - warnedAt < WARNING_MS) return;
      warnedAt = performance.now();
      this.warn("still waiting for the cluster", error);
    };
  }

  async #retry(call: Call, isSafeToRepeat: boolean): Promise<unknown> {
    const { renewsMs = Infinity, waitMs = 0, timeoutMs } = call.options;
    const attemptMs = Math.min(this.attemptTimeoutMs, Math.ceil(renewsMs / 5));
    const report = this.outageReporter();
    const count = this.#endpoints.length;
    for (let failures = 1, timeouts = 0; ; failures++) {
      let endpoint = this.endpoint;
      // If all endpoints time out, the request itself may be slow.
      const limitMs = waitMs + attemptMs * Math.min(2 ** Math.floor(timeouts / count), 8);
      try {
        if (count > 1 && !endpoint.isResponsive) {
          endpoint = await this.#race(endpoint, call, limitMs - waitMs);
        }
        return await this.#attempt(call, endpoint, limitMs, isSafeToRepeat);
      } catch (error) {
        call.signal.throwIfAborted();
        if (!(error instanceof DefiniteError)) throw error;
        call.lastErrors.set(endpoint, error);
        const mayTrustAnother = this.#endpoints.some(
          (each) => call.lastErrors.get(each)?.code !== "tls",
        );
        if (!(error.code === "tls" ? mayTrustAnother : isTemporary(error))) throw error;
        if (call.mayHaveApplied && !isSafeToRepeat) throw error;
        if (error.code === "timeout") timeouts++;
        if (timeoutMs === Infinity) report(error);
        await this.failOver(endpoint, failures, call.signal);
      }
    }
  }

  /** Return `first` unless it stays silent, and else the endpoint that responds before it. */
  async #race(first: Endpoint, call: Call, limitMs: number): Promise<Endpoint> {
    const count = this.#endpoints.length;
    const timeoutMs = Math.min(call.options.timeoutMs ?? this.#timeoutMs, limitMs);
    // All are probed in the first half of the time, which leaves the rest for the request.
    const delayMs = Math.min(FALLBACK_DELAY_MS, timeoutMs / (2 * count));
    const scope = new Scope(call.signal).abortAfter(limitMs, () => silence(first, limitMs));
    const probes = this.#endpoints.map(async (endpoint, index) => {
      if (endpoint === first) {
        await first.probe(scope.signal).catch(() => {}); // The request reports the error.
      } else {
        await sleep(((index - this.#current + count) % count) * delayMs, scope.signal);
        await endpoint.probe(scope.signal);
      }
      return index;
    });
    try {
      this.#current = await abortable(Promise.any(probes), scope.signal);
      return this.endpoint;
    } catch (error) {
      this.#avoid(first);
      throw error;
    } finally {
      scope.abort();
      scope.close();
    }
  }

  async #attempt(
    call: Call,
    endpoint: Endpoint,
    limitMs: number,
    isSafeToRepeat: boolean,
  ): Promise<unknown> {
    const request = await this.authorize(call.request, call.signal);
    const scope = new Scope(call.signal).abortAfter(limitMs, () => silence(endpoint, limitMs));
    let isSent = false;
    try {
      call.options.onAttempt?.();
      const response = await endpoint.send(request, scope.signal, () => {
        isSent = true;
        if (!isSafeToRepeat) scope.cancelTimer(); // There will be no other attempt.
      });
      return await readResponse(response);
    } catch (cause) {
      const error = endpoint.explain(cause);
      call.mayHaveApplied ||= isSent && error.fields.outcome !== "did not happen";
      if (!scope.signal.aborted) throw error;
      if (!call.signal.aborted) endpoint.isResponsive = false;
      // The caller's deadlines may all be shorter than an attempt, so the next call must move on.
      if (!call.options.waitMs) this.#avoid(endpoint);
      throw scope.signal.reason;
    } finally {
      scope.close();
    }
  }

  #avoid(endpoint: Endpoint): void {
    if (this.#endpoints[this.#current] !== endpoint) return;
    this.#current = (this.#current + 1) % this.#endpoints.length;
  }
}

export function silence(endpoint: Endpoint, limitMs: number): DefiniteError {
  return new DefiniteError("timeout", `${endpoint.origin}: no response within ${limitMs} ms`);
}

function timeoutError(call: Call, timeoutMs: number): DefiniteError {
  const errors = [...call.lastErrors.values()];
  const last = errors.find((error) => error.fields.status) ?? errors.at(-1);
  const reasons = errors.map((error) => `; ${error.message}`).join("");
  const message = `no gateway served the request within ${timeoutMs} ms${reasons}`;
  return new DefiniteError(last?.code ?? "timeout", message, last?.fields, last && { cause: last });
}
