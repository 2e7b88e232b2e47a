/** A member of a competing group or a queue: its session, fetches and settlements. */

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import type * as api from "./api.generated.js";
import { DefiniteError, hasCode } from "./errors.js";
import { stringifyJson } from "./json.js";
import { sleep } from "./tasks.js";
import { POLL_MS, type SendOptions, type Transport } from "./transport.js";

const SESSION_MS = { min: 10_000, max: 3_600_000 };
/** A batch of settlements stays within the limits of a request. */
const BATCH_LENGTH_MAX = 256 * 1024;
const BATCH_ITEMS_MAX = 1_000;

interface Pending {
  answer: api.Settlement;
  length: number;
  resolve(sentAt: number): void;
  reject(error: unknown): void;
}

export class Member {
  readonly name = `node-${randomUUID().slice(0, 13)}@${hostname().replace(/\s/g, "")}`;
  readonly #path: { group: string };
  // Extensions must not wait behind large or refused outcomes.
  readonly #extensions: Pending[] = [];
  readonly #outcomes: Pending[] = [];
  #leaseMs = SESSION_MS.min;
  #sessionMs = SESSION_MS.min;
  #lostEvents = 0;

  /** Its requests wait through any outage, until `signal` is aborted. */
  constructor(
    readonly transport: Transport,
    readonly source: { queue: string } | { group: string },
    private readonly signal: AbortSignal,
  ) {
    this.#path = "queue" in source ? { group: `job.${source.queue}` } : source;
  }

  get #options(): SendOptions {
    return { signal: this.signal, timeoutMs: Infinity, isRepeatable: true };
  }

  async join(): Promise<void> {
    const { settings } = await this.#describe();
    if (settings.mode === "partitioned") {
      const advice = "create another with createGroup(), and `ordered: true` for order per key";
      throw new DefiniteError(
        "wrong_mode",
        `"${this.#path.group}" is partitioned, which needs the Python client; ${advice}`,
      );
    }
    // Leases end with their session, so it must outlast them.
    this.#leaseMs = Number(settings.lease_ms);
    this.#sessionMs = Math.min(this.#leaseMs + SESSION_MS.min, SESSION_MS.max);
    const body = { member: this.name, ttl_ms: this.#sessionMs };
    // With a key, because a second join that arrives late would end this member's leases.
    const options = { ...this.#options, isRepeatable: false };
    await this.transport.send("POST /groups/{group}/join", { path: this.#path, body }, options);
  }

  /** Renew the session forever. If it has expired, the next fetch fails. */
  async keepAlive(): Promise<never> {
    for (;;) {
      await sleep(SESSION_MS.min / 3, this.signal);
      const options = { ...this.#options, renewsMs: this.#sessionMs };
      try {
        await this.transport.send(
          "POST /consumers/{member}/renew",
          { path: { member: this.name } },
          options,
        );
      } catch (error) {
        if (!hasCode(error, "unknown_member")) throw error;
      }
    }
  }

  /** End the session. Its unsettled events are redelivered, and the attempt does not count. */
  async leave(timeoutMs: number): Promise<void> {
    const options = { isRepeatable: true, timeoutMs, renewsMs: timeoutMs };
    await this.transport.send(
      "DELETE /consumers/{member}",
      { path: { member: this.name } },
      options,
    );
  }

  /** Lease some events for `ttlMs`, which started no earlier than `since`. */
  async fetch(limit: number) {
    let sentAt = 0;
    const body = { member: this.name, limit, wait: POLL_MS / 1000, join: false };
    const options = {
      ...this.#options,
      waitMs: POLL_MS,
      isUrgent: true,
      onAttempt: () => (sentAt = performance.now()),
    };
    const fetched = await this.transport.send(
      "POST /groups/{group}/fetch",
      { path: this.#path, body },
      options,
    );
    this.#reportLosses(Number(fetched.lost ?? 0));
    return {
      events: fetched.events,
      ttlMs: Number(fetched.lease_ms ?? 0),
      since: sentAt + Number(fetched.waited_ms ?? 0),
    };
  }

  /** Record a job's progress and a line of its log. Return false if it was cancelled. */
  async report(
    queue: string,
    receipt: string,
    percent: number | null,
    line: string,
  ): Promise<boolean> {
    const body = { member: this.name, receipt, percent, text: line && `${line}\n` };
    const options = { signal: this.signal };
    return (
      await this.transport.send("POST /queues/{queue}/progress", { path: { queue }, body }, options)
    ).is_active;
  }

  /** Settle an event, together with others that are ready. Return when the request was sent. */
  settle(answer: api.Settlement): Promise<number> {
    const queue = answer.verdict === "extend" ? this.#extensions : this.#outcomes;
    return new Promise((resolve, reject) => {
      queue.push({ answer, length: stringifyJson(answer).length, resolve, reject });
      if (queue.length === 1) setImmediate(() => this.#flush(queue));
    });
  }

  #reportLosses(total: number): void {
    if (total <= this.#lostEvents) return;
    this.#lostEvents = total;
    const cause = "retention deleted them; protect the group, or keep events for longer";
    this.transport.warn(
      `group "${this.#path.group}" has lost ${total} events so far`,
      new DefiniteError("compacted", cause),
    );
  }

  async #flush(queue: Pending[]): Promise<void> {
    while (queue.length) {
      let length = 0;
      const batch = queue
        .filter((each, index) => (length += each.length) <= BATCH_LENGTH_MAX || !index)
        .slice(0, BATCH_ITEMS_MAX);
      await this.#send(batch);
      queue.splice(0, batch.length); // Only now, so that `settle` starts no second flush.
    }
  }

  async #send(batch: Pending[]): Promise<void> {
    let sentAt = 0;
    const body = { member: this.name, answers: batch.map((each) => each.answer) };
    // A receipt is accepted once, so a retry cannot apply the effects again.
    const options = {
      ...this.#options,
      renewsMs: this.#leaseMs,
      onAttempt: () => (sentAt = performance.now()),
    };
    try {
      const { refused } = await this.transport.send(
        "POST /groups/{group}/settle",
        { path: this.#path, body },
        options,
      );
      const refusals = new Map(refused.map((each) => [String(each.revision), each]));
      for (const { answer, resolve, reject } of batch) {
        const refusal = refusals.get(answer.receipt.split(".")[0]!);
        if (refusal) reject(new DefiniteError(refusal.code, refusal.detail ?? refusal.code));
        else resolve(sentAt);
      }
    } catch (error) {
      if (batch.length === 1) return batch[0]!.reject(error);
      // One bad outcome must not fail the others.
      await this.#send(batch.slice(0, batch.length >> 1));
      await this.#send(batch.slice(batch.length >> 1));
    }
  }

  /** Describe the group. The first worker creates its queue. */
  async #describe(): Promise<api.GroupDetails> {
    try {
      return await this.transport.send("GET /groups/{group}", { path: this.#path }, this.#options);
    } catch (error) {
      if (!("queue" in this.source && hasCode(error, "unknown_group"))) throw error;
      await this.transport.send("PUT /queues/{queue}", { path: this.source }, this.#options);
      return this.transport.send("GET /groups/{group}", { path: this.#path }, this.#options);
    }
  }
}
