// The events screen: the live log, and one event with its trace.

import { act } from "../actions.js";
import { Problem, ask, get, path, permitted } from "../api.js";
import { whereabouts } from "../attempts.js";
import { h } from "../dom.js";
import { follow } from "../live.js";
import { commandLine, detailHead, empty, facts, failed, state, table } from "../components.js";
import { command, count, moment, number, pretty, short } from "../text.js";
import { tree } from "../trace.js";
import { readsLog, scopes } from "../identity.js";

const PAGE = 100;
const AGAIN_MS = 2_000;
const DRAWN_MS = 100; // many events may arrive between two frames
const MOST = 300; // rows; older events stay in the log
const OFTEN = [
  ["All", ">"],
  ["Keys", "hooks.kv.*"],
  ["Handler failures", "hooks.hook.failed"],
];

export function events(view) {
  const now = {
    pattern: null,
    rows: [],
    waiting: [],
    cursor: null,
    connection: "waiting",
    isPaused: false,
    problem: null,
    typed: null,
    detail: null,
    cache: new WeakMap(),
  };
  let stop = () => {};
  let drawing = 0;

  const load = async () => {
    stop();
    const pattern = wanted(view);
    Object.assign(now, { pattern, rows: [], waiting: [], problem: null, typed: null });
    now.cache = new WeakMap(); // their links have the pattern
    try {
      const page = await get(
        "/events/search",
        { pattern, descending: true, limit: PAGE },
        { signal: view.signal },
      );
      if (now.pattern !== pattern) return;
      Object.assign(now, { rows: page.events, cursor: page.cursor });
      stop = follow(pattern, page.newest, {
        event: arrive,
        state: (word) => {
          now.connection = word;
          later();
        },
        error: fail,
      });
    } catch (problem) {
      now.problem = problem;
      const isOver = problem.status > 0 && problem.status < 500;
      if (!isOver)
        setTimeout(() => view.signal.aborted || now.problem !== problem || load(), AGAIN_MS);
    }
    draw();
  };

  const fail = (problem) => {
    if (problem.kind === "compacted") return load(); // retention overtook this page
    now.problem = { message: problem.detail };
    draw();
  };

  const keep = (rows) => {
    now.rows = rows.slice(0, MOST);
    if (rows.length > MOST) now.cursor = now.rows.at(-1).revision - 1; // the rest is in the log
  };

  const arrive = (event) => {
    if (now.isPaused) now.waiting = [event, ...now.waiting].slice(0, MOST);
    else keep([event, ...now.rows]);
    later();
  };

  const later = () => {
    drawing ||= setTimeout(() => {
      drawing = 0;
      draw();
    }, DRAWN_MS);
  };

  const pause = () => {
    if (now.isPaused) {
      keep([...now.waiting, ...now.rows]);
      now.waiting = [];
    }
    now.isPaused = !now.isPaused;
    draw();
  };

  const older = async () => {
    const query = { pattern: now.pattern, descending: true, limit: PAGE, cursor: now.cursor };
    const page = await get("/events/search", query, { signal: view.signal });
    Object.assign(now, {
      rows: [...now.rows, ...page.events],
      cursor: page.cursor,
      isPaused: true,
    });
    draw();
  };

  const open = async () => {
    const revision = view.parameters.get("event");
    now.detail = revision ? { revision: Number(revision) } : null;
    draw();
    if (!revision) return;
    const seen = now.rows.find((each) => each.revision === Number(revision));
    const detail = await look(revision, seen, view.signal);
    if (now.detail?.revision !== detail.revision) return;
    now.detail = detail;
    draw();
  };

  const draw = () =>
    view.show(
      h(
        "div",
        { class: "title" },
        h("h1", {}, "Events"),
        now.isPaused
          ? state("paused")
          : state(
              now.connection === "live" ? "live" : "connecting",
              now.connection === "live" ? "good" : "warning",
            ),
        h("span", { class: "room" }),
        h(
          "button",
          { onclick: pause },
          now.isPaused
            ? `Resume${now.waiting.length ? ` (${now.waiting.length} new)` : ""}`
            : "Pause",
        ),
        h("button", { onclick: publish }, "Publish …"),
      ),
      filter(view, now),
      now.problem && failed(now.problem),
      h(
        "div",
        { class: `split ${now.detail ? "open" : ""}` },
        h(
          "section",
          { class: "card" },
          list(view, now),
          now.cursor && h("button", { onclick: older }, "Older events"),
          commandLine(command("sub", now.pattern ?? ">")),
        ),
        now.detail && detail(view, now.detail),
      ),
    );

  view.moves(() => {
    if (wanted(view) !== now.pattern) load();
    if (Number(view.parameters.get("event") ?? 0) !== (now.detail?.revision ?? 0)) open();
  });
  view.ends(() => {
    stop();
    clearTimeout(drawing);
  });
  load();
  open();
}

/** The pattern in the URL; by default the widest that the user may read. */
function wanted(view) {
  return view.parameters.get("pattern") || (scopes("topics.read", ">")?.[0] ?? ">");
}

function filter(view, now) {
  const go = (event) => {
    event.preventDefault();
    view.go({ pattern: now.typed ?? now.pattern });
  };
  return h(
    "form",
    { class: "row", onsubmit: go, role: "search" },
    h("input", {
      "aria-label": "Topic pattern",
      class: "mono",
      placeholder: "orders.>",
      value: now.typed ?? now.pattern ?? "",
      oninput: (event) => {
        now.typed = event.target.value;
      },
      spellcheck: "false",
    }),
    h("button", {}, "Filter"),
    (readsLog() ? OFTEN : (scopes("topics.read", ">") ?? []).map((each) => [each, each])).map(
      ([title, pattern]) =>
        h(
          "a",
          { href: view.link({ pattern }), "aria-current": pattern === now.pattern && "true" },
          title,
        ),
    ),
  );
}

function list(view, now) {
  if (!now.rows.length) return empty("No matching events yet. New events appear here.");
  return table(
    [
      ["revision", (event) => number(event.revision), "number tight"],
      ["time", (event) => moment(event.time_ms), "tight wide"],
      ["topic", (event) => event.topic, "tight"],
      ["key", (event) => short(event.key ?? event.data.key, 40), "tight wide spare"],
      ["content", (event) => short(content(event)), "line quiet"],
    ],
    now.rows,
    {
      key: (event) => event.revision,
      chosen: now.detail?.revision,
      label: "Events, newest first",
      cache: now.cache,
      opens: (event) => view.link({ event: event.revision }),
    },
  );
}

/** Summarize an event in one line. */
function content({ data }) {
  if (data.payload !== undefined)
    return data.payload_encoding === "base64"
      ? `${count(data.payload_size_bytes, "byte")}`
      : data.payload;
  if (data.value !== undefined) return data.value;
  const { key, ...rest } = data;
  return Object.entries(rest)
    .filter(([, value]) => value !== null)
    .map(([name, value]) => `${name} ${typeof value === "object" ? JSON.stringify(value) : value}`)
    .join(" · ");
}

/**
 * Fetch the details of an event. `seen` is its row in the list, which is all that is available to a
 * user who may not read the whole log.
 */
async function look(revision, seen, signal) {
  const found = { revision: Number(revision) };
  try {
    const event = await permitted(get(path`/events/${revision}`, {}, { signal }));
    if (event instanceof Problem) return { ...found, event: seen, problem: event };
    found.event = event;
    const root = event.correlation_id ?? event.revision;
    [found.trace, found.handlers] = await Promise.all([
      get(path`/traces/${root}`, {}, { signal }),
      get(path`/events/${revision}/handlers`, {}, { signal }),
    ]);
  } catch (problem) {
    found.problem = problem;
  }
  return found;
}

function detail(view, { revision, event, trace, handlers, problem }) {
  const got = handlers?.handlers.filter((each) => each.decision === "match") ?? [];
  const others = handlers?.handlers.filter((each) => each.decision !== "match") ?? [];
  const data = event?.data ?? {};
  return h(
    "section",
    { class: "card detail", "aria-label": `Event ${revision}` },
    detailHead(event?.topic ?? `Event ${revision}`, view.link({ event: null })),
    problem && failed(problem),
    event &&
      facts([
        ["revision", number(revision)],
        ["time", moment(event.time_ms)],
        ["key", event.key ?? data.key],
        ["by", event.actor],
        ["content type", data.content_type],
        ["trace", event.traceparent],
      ]),
    event &&
      h(
        "pre",
        { tabindex: 0 },
        data.payload === undefined ? JSON.stringify(data, null, 2) : pretty(data.payload),
      ),
    event && commandLine(command("event", "get", revision)),
    handlers && h("h3", {}, got.length ? "Handlers" : "No handler matches this event."),
    got.length > 0 && whereabouts(got),
    others.length > 0 &&
      h(
        "details",
        {},
        h("summary", {}, `Why ${count(others.length, "handler")} did not match`),
        whereabouts(others),
      ),
    handlers?.handlers.length > 0 && commandLine(command("hook", "explain", revision)),
    trace &&
      h("h3", {}, trace.events.length > 1 ? "Trace" : "It caused no other event."),
    trace?.events.length > 1 &&
      tree(trace.events, revision, (each) => view.link({ event: each.revision })),
    trace?.events.length > 1 &&
      commandLine(command("event", "trace", event.correlation_id ?? revision)),
  );
}

function publish() {
  act({
    title: "Publish an event",
    label: "Publish",
    fields: [
      { name: "topic", label: "Topic", hint: "Segments separated by dots, such as orders.created" },
      { name: "key", label: "Key", hint: "Events of one key are handled in order. Optional." },
      { name: "payload", label: "Payload", kind: "area", value: "{}" },
    ],
    command: ({ topic, key, payload }) =>
      command("pub", topic || "TOPIC", payload, ...(key ? ["--key", key] : [])),
    run: async ({ topic, key, payload }) => {
      const type = isJson(payload) ? "application/json" : "text/plain; charset=utf-8";
      const answer = await ask("POST", path`/topics/${topic}`, {
        query: { key },
        body: payload,
        more: { "Content-Type": type, "Idempotency-Key": crypto.randomUUID() },
      });
      return `Published as revision ${number(answer.revision)}.`;
    },
  });
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
