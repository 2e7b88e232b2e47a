/**
 * Follow a job or a topic from a web page, with tickets that its own backend issues.
 *
 * This file imports nothing, so a page can load its build as it is.
 */

const OUTPUT_TOPIC = "hooks.job.output";
const ENDS = ["completed", "dead", "cancelled"];
const HEARTBEAT_S = 5;
const SILENCE_MS = 3 * HEARTBEAT_S * 1000;
const BACKOFF_MS = [0, 250, 500, 1_000, 2_000, 5_000];

export interface Options {
  /** Request a ticket from your backend, which passes on the cluster's JSON. Called for each one. */
  ticket: (signal: AbortSignal) => Promise<Response>;
  /** The gateway's API. The default is "/api/v1". */
  api?: string;
  signal?: AbortSignal;
}

export interface SubscribeOptions extends Options {
  pattern: string;
  key?: string;
  /** Start after this revision. The default is that of the first ticket. */
  after?: number | bigint;
}

/** An event as the HTTP API has it, but with an exact revision. */
export interface Event {
  revision: bigint;
  topic: string;
  key: string | null;
  time_ms: number;
  data: Record<string, any>;
}

/** What one start of a job or step has written. */
export interface Part {
  step: string | null;
  text: string;
  values: unknown[];
}

/** The state of a job so far. Once it has a `state`, only committed output is left. */
export interface Transcript {
  /** The text of all parts, one after another. */
  text: string;
  parts: Part[];
  /** What the run has last passed to `set_status`. */
  status: unknown;
  state: "completed" | "dead" | "cancelled" | null;
  /** Whether the beginning of the output may be missing, because it has expired or was erased. */
  hasGap: boolean;
}

/** A refusal that no retry would change. `status` is 0 if it has ended a stream. */
export class Refused extends Error {
  override name = "Refused";

  constructor(
    readonly status: number,
    detail: string,
  ) {
    super(detail);
  }
}

/** Yield a new transcript whenever the job of a ticket changes, until it has ended. */
export async function* follow(options: Options): AsyncGenerator<Transcript, void> {
  const parts = new Map<number, Part>();
  let [offset, endsAfter, hasGap, status] = [0, 0n, false, null as unknown];
  const select = (ticket: string, position: bigint | undefined) => {
    const after = integer(ticket, "after");
    endsAfter = integer(ticket, "ends_after");
    const key = String(integer(ticket, "id"));
    return { pattern: OUTPUT_TOPIC, key, after: position && position > after ? position : after };
  };
  const reset = () => {
    parts.clear(); // a drop may be among the missing events
    hasGap = true;
  };
  for await (const event of read(options, select)) {
    if (event === "gap") continue; // the offsets show whether this job has lost anything
    const { type, epoch, step, data } = event.data;
    if (event.data.offset !== offset) reset();
    offset = event.data.offset + (type === "write" || type === "drop" ? 1 : 0);
    try {
      if (type === "write") parts.set(epoch, extended(parts.get(epoch), step, JSON.parse(data)));
      if (type === "status") status = JSON.parse(data);
    } catch {
      reset(); // erased or redacted
    }
    if (type === "drop") parts.delete(epoch);
    const state = ENDS.includes(type) && event.revision > endsAfter ? type : null;
    const all = [...parts.values()];
    yield { text: all.map((part) => part.text).join(""), parts: all, status, state, hasGap };
    if (state) return;
  }
}

function extended(part: Part | undefined, step: string | null, items: unknown[]): Part {
  const isText = (item: unknown) => typeof item === "string";
  return {
    step,
    text: (part?.text ?? "") + items.filter(isText).join(""),
    values: [...(part?.values ?? []), ...items.filter((item) => !isText(item))],
  };
}

/** Yield each matching event once, in order, and "gap" where retention may have removed some. */
export function subscribe(options: SubscribeOptions): AsyncGenerator<Event | "gap", void> {
  const { pattern, key, after } = options;
  return read(options, (ticket, position) => ({
    pattern,
    ...(key === undefined ? {} : { key }),
    after: position ?? (after === undefined ? integer(ticket, "revision") : BigInt(after)),
  }));
}

type Selection = { pattern: string; key?: string; after: bigint };

/** Read through any outage. `select` gets the JSON of each new ticket, and the position so far. */
async function* read(
  options: Options,
  select: (ticket: string, position: bigint | undefined) => Selection,
): AsyncGenerator<Event | "gap", void> {
  let selection: Selection | undefined;
  let secret: string | null = null;
  let hasExpired = false; // the gateway has just refused an old ticket, so it is available
  for (let failures = 0; ; failures++) {
    const backoff = hasExpired ? 0 : BACKOFF_MS[Math.min(failures, BACKOFF_MS.length - 1)]!;
    hasExpired = false;
    await pause(backoff, options.signal);
    const connection = new Connection(options.signal);
    try {
      const isNewTicket = secret === null;
      if (secret === null) {
        const response = await options.ticket(connection.signal);
        const ticket = await response.text();
        if (isPermanent(response.status)) throw new Refused(response.status, ticket);
        if (!response.ok) continue;
        selection = select(ticket, selection?.after);
        secret = String(JSON.parse(ticket).ticket);
      }
      const response = await connection.open(options.api ?? "/api/v1", selection!, secret);
      for await (const line of connection.lines(response)) {
        const message = response.ok ? JSON.parse(line) : { error: JSON.parse(line) };
        if (message.error) {
          const { kind, code = kind, detail } = message.error;
          const isRefused = isNewTicket && [400, 403, 404].includes(response.status);
          if (isRefused || code === "history_changed") throw new Refused(response.status, detail);
          if (response.ok || isPermanent(response.status)) secret = null;
          hasExpired = !isNewTicket && response.status === 401;
          if (code === "compacted") {
            selection!.after = integer(line, "first_revision") - 1n;
            yield "gap";
          }
          break;
        }
        failures = 0;
        const revision = integer(line, message.event ? "revision" : "bookmark");
        if (revision <= selection!.after) continue;
        selection!.after = revision;
        if (message.event) yield { ...message.event, revision };
      }
    } catch (error) {
      if (error instanceof Refused) throw error;
    } finally {
      connection.close();
    }
  }
}

/** One request for a ticket and a stream, which is aborted if either is silent for too long. */
class Connection {
  readonly #controller = new AbortController();
  readonly #outer: AbortSignal | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly signal = this.#controller.signal;

  constructor(outer: AbortSignal | undefined) {
    this.#outer = outer;
    outer?.addEventListener("abort", this.close);
    this.#expect();
  }

  readonly close = () => {
    clearTimeout(this.#timer);
    this.#outer?.removeEventListener("abort", this.close);
    this.#controller.abort();
  };

  open(api: string, { after, ...filter }: Selection, ticket: string): Promise<Response> {
    const query = { ...filter, after: String(after), heartbeat: String(HEARTBEAT_S), ticket };
    const headers = { Accept: "application/x-ndjson" };
    const url = `${api}/events/stream?${new URLSearchParams(query)}`;
    return fetch(url, { headers, signal: this.signal });
  }

  /** Yield the complete lines of a stream, or the whole body of an error. */
  async *lines(response: Response): AsyncGenerator<string, void> {
    if (!response.ok) {
      const body = await response.text();
      if (body.startsWith("{") || !isPermanent(response.status)) return yield body;
      throw new Refused(response.status, `${response.url.split("?")[0]} is not a gateway`);
    }
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ;) {
      this.#expect();
      const { done, value } = await reader.read();
      clearTimeout(this.#timer); // the time that the page takes is no silence
      if (done) return;
      const lines = (rest + value).split("\n");
      rest = lines.pop()!;
      yield* lines;
    }
  }

  #expect(): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(this.close, SILENCE_MS);
  }
}

const isPermanent = (status: number) =>
  status >= 400 && status < 500 && status !== 408 && status !== 429;

/** Return the first field with this name. `JSON.parse` would round a revision above 2^53. */
function integer(json: string, name: string): bigint {
  const found = new RegExp(`"${name}":\\s*(\\d+)`).exec(json);
  if (!found) throw new Refused(0, `expected JSON with the integer "${name}"`);
  return BigInt(found[1]!);
}

/** Wait for about this long, so that pages do not all return at once. Throws if aborted. */
async function pause(ms: number, signal: AbortSignal | undefined): Promise<void> {
  signal?.throwIfAborted();
  await new Promise<void>((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms * (0.5 + Math.random()));
    signal?.addEventListener("abort", end);
  });
  signal?.throwIfAborted();
}
