/** A stream of events that resumes on any gateway, and neither loses nor repeats one. */

import type * as api from "./api.generated.js";
import { type Endpoint, type Request, encodeRequest, errorOf, readResponse } from "./endpoint.js";
import { DefiniteError, type ErrorFields, hasCode, isTemporary } from "./errors.js";
import { Event } from "./events.js";
import { parseJson } from "./json.js";
import type { Input } from "./options.js";
import { Scope } from "./tasks.js";
import { type Transport, silence } from "./transport.js";

const ROUTE = "GET /events/stream";
const NDJSON = "application/x-ndjson";
/** An idle stream gets a bookmark this often, so a longer silence means a paused gateway. */
const HEARTBEAT_S = 2;

type Filter = { pattern: string } | { prefix: string };
type Message = { event: api.Event } | { bookmark: api.Integer } | { error: ErrorFields };

/** Events in log order. Iteration throws `compacted` or `history_changed` instead of skipping any. */
export class Subscription implements AsyncIterableIterator<Event> {
  readonly #transport: Transport;
  readonly #events: AsyncGenerator<Event, void>;
  readonly #closing = new AbortController();
  #position: bigint;

  /** @internal */
  constructor(transport: Transport, filter: Filter, position: bigint, signal?: AbortSignal) {
    this.#transport = transport;
    this.#position = position;
    this.#events = this.#follow(filter, signal);
  }

  /** All events up to this revision were returned. Pass it as `after` to continue later. */
  get position(): bigint {
    return this.#position;
  }

  /** End the iteration, even while it waits. */
  close(): void {
    this.#closing.abort();
    void this.#events.return();
  }

  next(): Promise<IteratorResult<Event, void>> {
    return this.#events.next();
  }

  async return(): Promise<IteratorResult<Event, void>> {
    this.close();
    return { done: true, value: undefined };
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async *#follow(filter: Filter, signal?: AbortSignal): AsyncGenerator<Event, void> {
    const transport = this.#transport;
    const scope = new Scope(signal, this.#closing.signal);
    const close = () => this.close();
    transport.resources.add(close);
    let report = transport.outageReporter();
    try {
      for (let failures = 1; ; failures++) {
        const endpoint = transport.endpoint;
        const request = await transport.authorize(this.#request(filter), scope.signal);
        let isAccepted = false;
        try {
          for await (const message of this.#read(endpoint, request, scope.signal)) {
            scope.signal.throwIfAborted();
            if ("error" in message) throw errorOf(message.error);
            [isAccepted, failures, report] = [true, 1, transport.outageReporter()];
            const revision = "event" in message ? message.event.revision : message.bookmark;
            if (revision <= this.#position) continue; // The bookmark of a node that lags.
            this.#position = BigInt(revision);
            if ("event" in message) yield new Event(message.event);
          }
        } catch (error) {
          scope.signal.throwIfAborted();
          // The token has expired meanwhile, and the program may have a new one.
          const isExpired = isAccepted && hasCode(error, "unauthorized");
          if (!(isExpired || hasCode(error, "tls") || isTemporary(error))) throw error;
          report(error);
        }
        await transport.failOver(endpoint, failures, scope.signal);
      }
    } catch (error) {
      if (!this.#closing.signal.aborted) throw error;
    } finally {
      scope.close();
      transport.resources.delete(close);
    }
  }

  #request(filter: Filter): Request {
    const input: Input<typeof ROUTE> = {
      query: { ...filter, after: this.#position, heartbeat: HEARTBEAT_S },
      headers: { accept: NDJSON },
    };
    return encodeRequest(ROUTE, input);
  }

  /** Yield the messages of one connection. It reads only as fast as the program does. */
  async *#read(endpoint: Endpoint, request: Request, signal: AbortSignal): AsyncGenerator<Message> {
    const limitMs = HEARTBEAT_S * 1000 + this.#transport.attemptTimeoutMs;
    const timedOut = () => silence(endpoint, limitMs);
    const scope = new Scope(signal).abortAfter(limitMs, timedOut);
    try {
      const response = await endpoint.send(request, scope.signal);
      if (!response.headers["content-type"]?.startsWith(NDJSON)) {
        await readResponse(response);
        throw new DefiniteError("malformed", `${endpoint.origin} is not a gateway`);
      }
      let partial = "";
      for await (const chunk of response.setEncoding("utf-8")) {
        scope.cancelTimer(); // The time that the program takes is no silence of the gateway.
        const lines: string[] = chunk.split("\n");
        lines[0] = partial + lines[0];
        partial = lines.pop()!;
        for (const line of lines) yield parseJson<Message>(line);
        scope.abortAfter(limitMs, timedOut);
      }
    } catch (error) {
      throw scope.signal.aborted ? scope.signal.reason : endpoint.explain(error);
    } finally {
      scope.close();
    }
  }
}
