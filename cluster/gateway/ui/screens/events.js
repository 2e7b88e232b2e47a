// The events screen: the live log, and one event with its trace.

import { openActionDialog } from "../actions.js";
import { Problem, request, get, path, catchForbidden } from "../api.js";
import { stageTable } from "../attempts.js";
import { h } from "../dom.js";
import { card, detailCard, remark, spacer, titleBar } from "../layout.js";
import { storyLink } from "../links.js";
import { PagedList } from "../lists.js";
import { follow } from "../live.js";
import {
  actionButton,
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  errorAlert,
  badge,
  parameterForm,
  table,
} from "../components.js";
import { command, count, formatTime, number, prettyJson, truncate } from "../text.js";
import { traceTree } from "../trace.js";
import { can, canReadLog, scopes } from "../identity.js";

const PAGE_SIZE = 100;
const RETRY_MS = 2_000;
const REDRAW_MS = 100; // many events may arrive between two frames
const ROWS_MAX = 300; // rows; older events stay in the log
const PRESETS = [
  ["All", ">"],
  ["Keys", "hooks.kv.*"],
  ["Handler failures", "hooks.hook.failed"],
];

export function events(view) {
  const state = {
    pattern: null,
    rows: [],
    buffered: [],
    cursor: null,
    connection: "waiting",
    isPaused: false,
    problem: null,
    draft: null,
    detail: null,
    cache: new WeakMap(),
  };
  let unsubscribe = () => {};

  const load = async () => {
    unsubscribe();
    const pattern = currentPattern(view);
    Object.assign(state, { pattern, rows: [], buffered: [], problem: null, draft: null });
    state.cache = new WeakMap(); // the links in cached rows contain the pattern
    try {
      const page = await get(
        "/events/search",
        { pattern, descending: true, limit: PAGE_SIZE },
        { signal: view.signal },
      );
      if (state.pattern !== pattern) return;
      Object.assign(state, { rows: page.events, cursor: page.cursor });
      unsubscribe = follow(pattern, page.newest, {
        event: onEvent,
        state: (status) => {
          state.connection = status;
          scheduleDraw();
        },
        error: onError,
      });
    } catch (problem) {
      state.problem = problem;
      const isPermanent = problem.status > 0 && problem.status < 500;
      if (!isPermanent)
        setTimeout(() => view.signal.aborted || state.problem !== problem || load(), RETRY_MS);
    }
    draw();
  };

  const onError = (problem) => {
    // Retention overtook this page, or the cluster was restored.
    if (["compacted", "history_changed"].includes(problem.kind)) return load();
    state.problem = { message: problem.detail };
    draw();
  };

  const setRows = (rows) => {
    state.rows = rows.slice(0, ROWS_MAX);
    if (rows.length > ROWS_MAX) state.cursor = state.rows.at(-1).revision - 1; // the rest is in the log
  };

  const onEvent = (event) => {
    if (state.isPaused) state.buffered = [event, ...state.buffered].slice(0, ROWS_MAX);
    else setRows([event, ...state.rows]);
    scheduleDraw();
  };

  const scheduleDraw = view.throttle(REDRAW_MS, () => draw());

  const togglePause = () => {
    if (state.isPaused) {
      setRows([...state.buffered, ...state.rows]);
      state.buffered = [];
    }
    state.isPaused = !state.isPaused;
    draw();
  };

  const loadOlder = async () => {
    const query = {
      pattern: state.pattern,
      descending: true,
      limit: PAGE_SIZE,
      cursor: state.cursor,
    };
    const page = await get("/events/search", query, { signal: view.signal });
    Object.assign(state, {
      rows: [...state.rows, ...page.events],
      cursor: page.cursor,
      isPaused: true,
    });
    draw();
  };

  const openDetail = async () => {
    const revision = view.parameters.get("event");
    state.detail = revision ? { revision: Number(revision) } : null;
    draw();
    if (!revision) return;
    const listed = state.rows.find((item) => item.revision === Number(revision));
    const detail = await fetchDetail(revision, listed, view.signal);
    if (state.detail?.revision !== detail.revision) return;
    state.detail = detail;
    draw();
  };

  const draw = () =>
    view.show(
      titleBar(
        h("h1", {}, "Events"),
        state.isPaused
          ? badge("paused")
          : badge(
              state.connection === "live" ? "live" : "connecting",
              state.connection === "live" ? "good" : "warning",
            ),
        spacer(),
        h(
          "button",
          { onclick: togglePause },
          state.isPaused
            ? `Resume${state.buffered.length ? ` (${state.buffered.length}${state.buffered.length < ROWS_MAX ? "" : "+"} new)` : ""}`
            : "Pause",
        ),
        actionButton("Publish …", ["topics.publish"], publish),
      ),
      filterForm(view, state),
      state.problem && errorAlert(state.problem),
      h(
        "div",
        { class: `split ${state.detail ? "open" : ""}` },
        card(
          list(view, state),
          state.cursor && h("button", { onclick: loadOlder }, "Older events"),
          commandLine(command("sub", state.pattern ?? ">")),
        ),
        state.detail && detail(view, state.detail),
      ),
    );

  view.onNavigate(() => {
    if (currentPattern(view) !== state.pattern) load();
    if (Number(view.parameters.get("event") ?? 0) !== (state.detail?.revision ?? 0)) openDetail();
    else draw();
  });
  view.onLeave(() => unsubscribe());
  load();
  openDetail();
}

/** The pattern in the URL; by default the widest that the user may read. */
function currentPattern(view) {
  const readable = scopes("topics.read");
  return view.parameters.get("pattern") || (readable.includes(">") ? ">" : readable[0]);
}

function filterForm(view, state) {
  return parameterForm(
    view,
    state,
    { name: "pattern", value: state.pattern, label: "Topic pattern", placeholder: "orders.>" },
    h("button", {}, "Filter"),
    (canReadLog() ? PRESETS : scopes("topics.read").map((item) => [item, item])).map(
      ([title, pattern]) =>
        h(
          "a",
          { href: view.link({ pattern }), "aria-current": pattern === state.pattern && "true" },
          title,
        ),
    ),
  );
}

function list(view, state) {
  if (!state.rows.length) return emptyState("No matching events yet. New events appear here.");
  return table(
    [
      ["revision", (event) => number(event.revision), "number tight"],
      ["time", (event) => formatTime(event.time_ms), "tight wide"],
      ["topic", (event) => event.topic, "tight"],
      ["key", (event) => truncate(event.key ?? event.data.key, 40), "tight wide secondary"],
      ["content", (event) => truncate(summarize(event)), "line quiet"],
    ],
    state.rows,
    {
      key: (event) => event.revision,
      selected: state.detail?.revision,
      label: "Events, newest first",
      cache: state.cache,
      href: (event) => view.link({ event: event.revision }),
    },
  );
}

/** Summarize an event in one line. */
function summarize({ data }) {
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
 * Fetch the details of an event. `listed` is its row in the list, which is all that is available to
 * a user who may not read the whole log.
 */
async function fetchDetail(revision, listed, signal) {
  const result = { revision: Number(revision) };
  try {
    const event = await catchForbidden(get(path`/events/${revision}`, {}, { signal }));
    const explain = () => get(path`/events/${revision}/handlers`, {}, { signal });
    if (event instanceof Problem) {
      result.event = listed;
      if (!can("handlers.manage")) return { ...result, problem: event };
      return { ...result, handlers: await explain() };
    }
    result.event = event;
    const root = event.correlation_id ?? event.revision;
    [result.trace, result.handlers] = await Promise.all([
      get(path`/traces/${root}`, {}, { signal }),
      explain(),
    ]);
  } catch (problem) {
    result.problem = problem;
  }
  return result;
}

function detail(view, { revision, event, trace, handlers, problem }) {
  const matching = handlers?.handlers.filter((item) => item.decision === "match") ?? [];
  const others = handlers?.handlers.filter((item) => item.decision !== "match") ?? [];
  const data = event?.data ?? {};
  return detailCard(
    { label: `Event ${revision}` },
    detailHeader(event?.topic ?? `Event ${revision}`, view.link({ event: null })),
    problem && errorAlert(problem),
    event &&
      definitionList([
        ["revision", number(revision)],
        ["time", formatTime(event.time_ms)],
        ["key", storyLink(event.key ?? data.key)],
        ["by", handlers?.source ?? event.actor],
        ["content type", data.content_type],
        ["trace", event.traceparent],
      ]),
    event &&
      h(
        "pre",
        { tabindex: 0 },
        data.payload === undefined ? JSON.stringify(data, null, 2) : prettyJson(data.payload),
      ),
    event && commandLine(command("event", "get", revision)),
    handlers && h("h3", {}, matching.length ? "Handlers" : "No handler matches this event."),
    matching.length > 0 && stageList(view, matching, "matching_"),
    others.length > 0 &&
      h(
        "details",
        {},
        h("summary", {}, `Why ${count(others.length, "handler")} did not match`),
        stageList(view, others, "others_"),
      ),
    handlers?.handlers.length > 0 && commandLine(command("hook", "explain", revision)),
    trace && h("h3", {}, trace.events.length > 1 ? "Trace" : "It caused no other event."),
    trace?.events.length > 1 &&
      traceTree(trace.events, revision, (item) => view.link({ event: item.revision })),
    trace?.more && remark(`Only the first ${count(trace.events.length, "event")} are shown.`),
    trace?.events.length > 1 &&
      commandLine(command("event", "trace", event.correlation_id ?? revision)),
  );
}

function stageList(view, rows, prefix) {
  const list = new PagedList(view, "handlers", (row) => `${row.handler} ${row.group}`, prefix);
  return list.render(
    list.slice(rows, (row) => [row.handler]),
    { table: stageTable },
  );
}

function publish() {
  openActionDialog({
    title: "Publish an event",
    label: "Publish",
    fields: [
      { name: "topic", label: "Topic", hint: "Segments separated by dots, such as orders.created" },
      { name: "key", label: "Key", hint: "Events of one key are handled in order. Optional." },
      { name: "payload", label: "Payload", kind: "textarea", value: "{}" },
    ],
    command: ({ topic, key, payload }) =>
      command("pub", topic || "TOPIC", payload, ...(key ? ["--key", key] : [])),
    run: async ({ topic, key, payload }) => {
      const type = isJson(payload) ? "application/json" : "text/plain; charset=utf-8";
      const response = await request("POST", path`/topics/${topic}`, {
        query: { key },
        body: payload,
        headers: { "Content-Type": type, "Idempotency-Key": crypto.randomUUID() },
      });
      return `Published as revision ${number(response.revision)}.`;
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
