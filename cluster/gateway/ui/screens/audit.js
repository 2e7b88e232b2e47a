// The audit screen: changes, refused requests and commands that ran.

import { get } from "../api.js";
import { h } from "../dom.js";
import { card, remark, titleBar } from "../layout.js";
import { follow } from "../live.js";
import { commandLine, emptyState, errorAlert, badge, table } from "../components.js";
import { command, count, formatTime, truncate } from "../text.js";

const KIND_OPTIONS = [
  ["", "everything"],
  ["changed", "changes"],
  ["refused", "refusals"],
  ["commands_ran", "commands"],
];
const PAGE_SIZE = 100;
const PAGES_MAX = 20; // searched per click
const ROWS_MAX = 500; // rows
const REDRAW_MS = 100;
const SINCE_OPTIONS = [
  ["", "ever"],
  ["1", "the last hour"],
  ["24", "the last day"],
  ["168", "the last week"],
];

export function audit(view) {
  const state = { rows: null, cursor: null, isLive: false, problem: null };
  let unsubscribe = () => {};

  const load = async () => {
    unsubscribe();
    const parameters = view.parameters;
    Object.assign(state, { rows: null, rowsMax: ROWS_MAX, cursor: null, problem: null });
    draw();
    try {
      const result = await fetchEntries(parameters, null, view.signal);
      if (parameters !== view.parameters) return;
      Object.assign(state, result);
      unsubscribe = follow(patternOf(parameters), result.newest, {
        event: (event) => {
          if (matchesFilter(event, parameters)) state.rows = [event, ...state.rows];
          if (state.rows.length > state.rowsMax) {
            state.rows = state.rows.slice(0, state.rowsMax);
            state.cursor = state.rows.at(-1).revision - 1; // the rest is in the log
          }
          scheduleDraw();
        },
        state: (status) => {
          state.isLive = status === "live";
          scheduleDraw();
        },
        error: (problem) => {
          state.problem = { message: problem.detail };
          scheduleDraw();
        },
      });
    } catch (problem) {
      state.problem = problem;
    }
    draw();
  };

  const scheduleDraw = view.throttle(REDRAW_MS, () => draw());

  const loadOlder = async () => {
    const result = await fetchEntries(view.parameters, state.cursor, view.signal);
    Object.assign(state, { rows: [...state.rows, ...result.rows], cursor: result.cursor });
    state.rowsMax += result.rows.length;
    draw();
  };

  const draw = () =>
    view.show(
      titleBar(
        h("h1", {}, "Audit"),
        state.rows &&
          badge(state.isLive ? "live" : "connecting", state.isLive ? "good" : "warning"),
      ),
      filterForm(view),
      state.problem && errorAlert(state.problem),
      state.rows === null
        ? !state.problem && remark("Loading …")
        : card(
            list(state.rows),
            state.cursor && h("button", { onclick: loadOlder }, "Load older entries"),
            commandLine(command("event", "query", "--pattern", patternOf(view.parameters))),
          ),
    );

  view.onNavigate(load);
  view.onLeave(() => unsubscribe());
  load();
}

const patternOf = (parameters) => `hooks.audit.${parameters.get("kind") || "*"}`;

/** Fetch a page of matching entries, newest first. */
async function fetchEntries(parameters, cursor, signal) {
  const hours = Number(parameters.get("since") ?? 0);
  const query = {
    pattern: patternOf(parameters),
    descending: true,
    limit: PAGE_SIZE,
    from_ms: hours ? Date.now() - hours * 3_600_000 : undefined,
  };
  const result = { rows: [], cursor };
  for (let pages = 0; pages < PAGES_MAX && result.rows.length < PAGE_SIZE; pages += 1) {
    const page = await get(
      "/events/search",
      { ...query, cursor: result.cursor ?? undefined },
      { signal },
    );
    result.newest ??= page.newest;
    result.rows.push(...page.events.filter((event) => matchesFilter(event, parameters)));
    result.cursor = page.cursor;
    if (!page.cursor) break;
  }
  return result;
}

function matchesFilter(event, parameters) {
  const contains = (text, term) => text.toLowerCase().includes((term ?? "").trim().toLowerCase());
  return (
    contains(actorOf(event), parameters.get("who")) &&
    contains(actionOf(event), parameters.get("what"))
  );
}

function filterForm(view) {
  const onSubmit = (event) => {
    event.preventDefault();
    view.navigate(Object.fromEntries(new FormData(event.target)));
  };
  const field = (name, label, placeholder) =>
    h("input", {
      name,
      "aria-label": label,
      placeholder,
      value: view.parameters.get(name) ?? "",
      spellcheck: "false",
    });
  const select = (name, label, options) =>
    h(
      "select",
      { name, "aria-label": label, value: view.parameters.get(name) ?? "" },
      options.map(([value, title]) => h("option", { value }, title)),
    );
  return h(
    "form",
    { class: "row", role: "search", onsubmit: onSubmit },
    select("kind", "Kind", KIND_OPTIONS),
    field("who", "Actor", "who"),
    field("what", "Action", "action, such as token.revoke"),
    select("since", "Time range", SINCE_OPTIONS),
    h("button", {}, "Filter"),
  );
}

function list(rows) {
  if (!rows.length) return emptyState("No matching entries. Administrative changes appear here.");
  return table(
    [
      [
        "time",
        (event) => h("a", { href: `#/events?event=${event.revision}` }, formatTime(event.time_ms)),
        "tight",
      ],
      ["actor", (event) => truncate(actorOf(event), 80), "breaks min-width"],
      ["what", (event) => [KINDS[event.topic]?.badge, truncate(actionOf(event), 200)], "breaks"],
      ["node", (event) => event.data.node ?? "", "tight quiet wide"],
    ],
    rows,
    { key: (event) => event.revision, label: "Audit log, newest first" },
  );
}

const KINDS = {
  "hooks.audit.changed": {
    actor: ({ actor }) => actor ?? "unknown",
    action: ({ data }) => `${data.request} ${data.name ?? ""}`,
  },
  "hooks.audit.refused": {
    badge: [badge("refused", "bad"), " "],
    actor: ({ data }) => data.principal ?? (data.grant ? "several" : "unauthenticated caller"),
    action: ({ data }) =>
      `${count(data.requests, "request")}: ${data.grant ? `lacks ${data.grant}` : "no valid token"}`,
  },
  "hooks.audit.commands_ran": {
    actor: ({ data }) => (data.handler ? `handler ${data.handler}` : "several handlers"),
    action: ({ data }) =>
      `${count(data.commands, "command")} ran${data.failed ? `, ${data.failed} failed` : ""}`,
  },
};

const actorOf = (event) => KINDS[event.topic]?.actor(event) ?? event.actor ?? "";
const actionOf = (event) => KINDS[event.topic]?.action(event) ?? event.topic;
