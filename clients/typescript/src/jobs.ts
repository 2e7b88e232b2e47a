/** Inspect, cancel and wait for submitted jobs. A workflow run is a job too. */

import type * as api from "./api.generated.js";
import { DefiniteError, refuseUnknown } from "./errors.js";
import { parseJson } from "./json.js";
import type { CallOptions, WriteOptions } from "./options.js";
import { POLL_MS, type Transport } from "./transport.js";
import { exact, fromField } from "./values.js";

const DROPPED_RESULT_NOTE = "the result is not kept: ";

export class JobHandle {
  readonly queue: string;
  readonly id: bigint;
  /** Whether the call that returned this handle created the job, and found no duplicate. */
  readonly isNew: boolean;
  readonly #transport: Transport;

  /** @internal */
  constructor(transport: Transport, queue: string, id: api.Integer, isNew = false) {
    this.#transport = transport;
    this.queue = queue;
    this.id = exact(id);
    this.isNew = isNew;
  }

  /** Return its state, progress, log and failures, with the field names of the HTTP API. */
  info(options?: CallOptions): Promise<api.JobDetails> {
    const path = { queue: this.queue, id: this.id };
    return this.#transport.send("GET /queues/{queue}/jobs/{id}", { path }, options);
  }

  /** Wait through any outage for the result. Throws `job_failed` if it is dead or cancelled. */
  async wait<T = unknown>({ signal, ...rest }: CallOptions = {}): Promise<T> {
    refuseUnknown(rest);
    const { queue, id } = this;
    const input = { path: { queue, id }, query: { wait: POLL_MS / 1000 } };
    const options = { signal, waitMs: POLL_MS, timeoutMs: Infinity };
    let outcome = null;
    for (let polls = 0; outcome === null; polls++) {
      // A node takes an id that it has not reached for a job that is still on its way.
      if (polls === 1 && !this.isNew)
        await this.#transport.send("GET /queues/{queue}/jobs/{id}", { path: input.path }, options);
      ({ outcome } = await this.#transport.send(
        "GET /queues/{queue}/jobs/{id}/outcome",
        input,
        options,
      ));
    }
    const { state, error, result, result_encoding: encoding } = outcome;
    if (state !== "completed") {
      const message = `job ${id} of queue "${queue}" is ${state}${error ? `: ${error}` : ""}`;
      throw new DefiniteError("job_failed", message, { queue, job: id, state, error });
    }
    if (result === null && error?.startsWith(DROPPED_RESULT_NOTE))
      this.#transport.warn(`job ${id} of queue "${queue}" has no result`, new Error(error));
    return encoding ? (fromField(result, encoding) as T) : parseJson<T>(result ?? "null");
  }

  /** Send a signal to a workflow run, which buffers it until it waits for that name. */
  async signal(name: string, value?: unknown, options?: WriteOptions): Promise<void> {
    const input = { path: { queue: this.queue, run: this.id }, body: { name, value } };
    await this.#transport.send("POST /queues/{queue}/runs/{run}/signals", input, options);
  }

  /** Create a ticket for `follow` of "tremula-client/browser". Send it with `stringifyJson`. */
  createTicket(given: CallOptions & { lifetimeMs?: number } = {}): Promise<api.JobTicket> {
    const { lifetimeMs, ...options } = given;
    const input = { path: { queue: this.queue, id: this.id }, body: { lifetime_ms: lifetimeMs } };
    return this.#transport.send("POST /queues/{queue}/jobs/{id}/ticket", input, options);
  }

  /** Cancel it, and return whether it was unfinished. `children` cancels those of a dead run. */
  async cancel(given: WriteOptions & { children?: boolean } = {}): Promise<boolean> {
    const { children, ...options } = given;
    const body = { ids: [this.id], ...(children ? { children } : {}) };
    const input = { path: { queue: this.queue }, body };
    return (
      (await this.#transport.send("POST /queues/{queue}/cancel", input, options)).cancelled > 0
    );
  }

  /** Run it now if it is dead or scheduled, and return whether it was. */
  async retry(options?: WriteOptions): Promise<boolean> {
    const input = { path: { queue: this.queue }, body: { ids: [this.id] } };
    return (await this.#transport.send("POST /queues/{queue}/retry", input, options)).retried > 0;
  }
}
