// The audit screen: changes, refused requests and commands that ran.

import { get } from "../api.js";
import { h } from "../dom.js";
import { follow } from "../live.js";
import { commandLine, empty, failed, state, table } from "../components.js";
import { command, count, moment, short } from "../text.js";

const KINDS_SHOWN = [
  ["", "everything"],
  ["changed", "changes"],
  ["refused", "refusals"],
  ["commands_ran", "commands"],
];
const PAGE = 100;
const PAGES_MOST = 20; // searched per click
const MOST = 500; // rows
const DRAWN_MS = 100;
const SINCE = [
  ["", "ever"],
  ["1", "the last hour"],
  ["24", "the last day"],
  ["168", "the last week"],
];

export function audit(view) {
  const now = { rows: null, cursor: null, isLive: false, problem: null };
  let stop = () => {};
  let drawing = 0;

  const load = async () => {
    stop();
    const asked = view.parameters;
    Object.assign(now, { rows: null, cursor: null, problem: null });
    draw();
    try {
      const found = await look(asked, null, view.signal);
      if (asked !== view.parameters) return;
      Object.assign(now, found);
      stop = follow(patternOf(asked), found.newest, {
        event: (event) => {
          if (fits(event, asked)) now.rows = [event, ...now.rows].slice(0, MOST);
          later();
        },
        state: (word) => {
          now.isLive = word === "live";
          later();
        },
        error: (problem) => {
          now.problem = { message: problem.detail };
          later();
        },
      });
    } catch (problem) {
      now.problem = problem;
    }
    draw();
  };

  const later = () => {
    drawing ||= setTimeout(() => {
      drawing = 0;
      draw();
    }, DRAWN_MS);
  };

  const older = async () => {
    const found = await look(view.parameters, now.cursor, view.signal);
    Object.assign(now, { rows: [...now.rows, ...found.rows], cursor: found.cursor });
    draw();
  };

  const draw = () =>
    view.show(
      h(
        "div",
        { class: "title" },
        h("h1", {}, "Audit"),
        now.rows && state(now.isLive ? "live" : "connecting", now.isLive ? "good" : "warning"),
      ),
      filter(view),
      now.problem && failed(now.problem),
      now.rows === null
        ? !now.problem && h("p", { class: "quiet" }, "Loading …")
        : h(
            "section",
            { class: "card" },
            list(now.rows),
            now.cursor && h("button", { onclick: older }, "Load older entries"),
            commandLine(command("event", "query", "--pattern", patternOf(view.parameters))),
          ),
    );

  view.moves(load);
  view.ends(() => {
    stop();
    clearTimeout(drawing);
  });
  load();
}

const patternOf = (asked) => `hooks.audit.${asked.get("kind") || "*"}`;

/** Fetch a page of matching entries, newest first. */
async function look(asked, cursor, signal) {
  const hours = Number(asked.get("since") ?? 0);
  const query = {
    pattern: patternOf(asked),
    descending: true,
    limit: PAGE,
    from_ms: hours ? Date.now() - hours * 3_600_000 : undefined,
  };
  const found = { rows: [], cursor };
  for (let pages = 0; pages < PAGES_MOST && found.rows.length < PAGE; pages += 1) {
    const page = await get(
      "/events/search",
      { ...query, cursor: found.cursor ?? undefined },
      { signal },
    );
    found.newest ??= page.newest;
    found.rows.push(...page.events.filter((event) => fits(event, asked)));
    found.cursor = page.cursor;
    if (!page.cursor) break;
  }
  return found;
}

function fits(event, asked) {
  const has = (text, wanted) => text.toLowerCase().includes((wanted ?? "").trim().toLowerCase());
  return has(who(event), asked.get("who")) && has(what(event), asked.get("what"));
}

function filter(view) {
  const go = (event) => {
    event.preventDefault();
    view.go(Object.fromEntries(new FormData(event.target)));
  };
  const field = (name, label, placeholder) =>
    h("input", {
      name,
      "aria-label": label,
      placeholder,
      value: view.parameters.get(name) ?? "",
      spellcheck: "false",
    });
  const choice = (name, label, options) =>
    h(
      "select",
      { name, "aria-label": label, value: view.parameters.get(name) ?? "" },
      options.map(([value, title]) => h("option", { value }, title)),
    );
  return h(
    "form",
    { class: "row", role: "search", onsubmit: go },
    choice("kind", "Kind", KINDS_SHOWN),
    field("who", "Actor", "who"),
    field("what", "Action", "action, such as token.revoke"),
    choice("since", "Time range", SINCE),
    h("button", {}, "Filter"),
  );
}

function list(rows) {
  if (!rows.length) return empty("No matching entries. Administrative changes appear here.");
  return table(
    [
      [
        "time",
        (event) => h("a", { href: `#/events?event=${event.revision}` }, moment(event.time_ms)),
        "tight",
      ],
      ["actor", (event) => short(who(event), 80), "breaks roomy"],
      ["what", (event) => [KINDS[event.topic]?.mark, short(what(event), 200)], "breaks"],
      ["node", (event) => event.data.node ?? "", "tight quiet wide"],
    ],
    rows,
    { key: (event) => event.revision, label: "Audit log, newest first" },
  );
}

const KINDS = {
  "hooks.audit.changed": {
    who: ({ actor }) => actor ?? "unknown",
    what: ({ data }) => `${data.request} ${data.name ?? ""}`,
  },
  "hooks.audit.refused": {
    mark: [state("refused", "bad"), " "],
    who: ({ data }) => data.principal ?? (data.grant ? "several" : "unauthenticated caller"),
    what: ({ data }) =>
      `${count(data.requests, "request")}: ${data.grant ? `lacks ${data.grant}` : "no valid token"}`,
  },
  "hooks.audit.commands_ran": {
    who: ({ data }) => (data.handler ? `handler ${data.handler}` : "several handlers"),
    what: ({ data }) =>
      `${count(data.commands, "command")} ran${data.failed ? `, ${data.failed} failed` : ""}`,
  },
};

const who = (event) => KINDS[event.topic]?.who(event) ?? event.actor ?? "";
const what = (event) => KINDS[event.topic]?.what(event) ?? event.topic;
