// The timeline of a workflow run, which is a part of its job's details.

import { openActionDialog } from "./actions.js";
import { get, path, request } from "./api.js";
import { badge, commandLine, definitionList, errorText, table } from "./components.js";
import { h } from "./dom.js";
import { inline, spacer } from "./layout.js";
import { eventLink, handlerLink, storyLink } from "./links.js";
import { ago, command, count, duration, formatTime, number, prettyJson, truncate } from "./text.js";

const PAGE_SIZE = 50;
const TONES = { waiting: "warning", timed_out: "warning", failed: "bad" };
/** The URL parameters of a timeline, for links that leave it. */
export const NO_TIMELINE = { steps_after: null, children: null, children_after: null };

/** Fetch a page of a job's journal, and one of the children of the selected entry. */
export async function fetchTimeline(parameters, options) {
  const { queue, job, children, ...pages } = Object.fromEntries(parameters);
  const page = (url, after) => get(url, { after, limit: PAGE_SIZE }, options);
  const url = path`/queues/${queue}/runs/${job}`;
  const run = await page(url, pages.steps_after);
  if (children) run.children = await page(url + path`/children/${children}`, pages.children_after);
  return run;
}

export const jobLink = (view, queue, job) => view.link({ ...NO_TIMELINE, queue, job });

export function timeline(view, run) {
  const last = run.more && run.entries.at(-1).number;
  return [
    h("h3", {}, "Timeline"),
    definitionList([
      ["run id", run.run_id],
      ["status", run.status],
      ["deadline", run.deadline_ms && formatTime(run.deadline_ms)],
      ["retry", run.is_compensated && "The run has compensated, so only a forced retry continues it."],
    ]),
    h(
      "ol",
      { class: "timeline", "aria-label": "Timeline" },
      run.entries.map((entry) => entryItem(view, run, entry)),
    ),
    pageLinks(view, "steps", last),
    commandLine(command("workflow", "show", run.queue, run.id)),
  ];
}

function entryBadge({ state, call, is_interrupted: isInterrupted }) {
  if (isInterrupted) return badge("interrupted", "warning");
  if (state === "failed" && call?.status === "declined") return badge("declined", "warning");
  return badge(state, TONES[state]);
}

function entryItem(view, run, entry) {
  const { state, call, event, children, started_ms: started, ended_ms: ended, due_ms: due } = entry;
  const isWaiting = state === "waiting";
  const code = (text) => h("pre", { tabindex: 0 }, prettyJson(text));
  return h(
    "li",
    { key: entry.number, class: "entry" },
    inline(
      h("strong", { class: "breaks" }, entry.name),
      entryBadge(entry),
      spacer(),
      h(
        "span",
        { class: "quiet" },
        `${entry.kind}, ${formatTime(started)}`,
        ended && `, ${duration(ended - started)}`,
      ),
    ),
    definitionList([
      ["hook", call?.handler && handlerLink(call.handler)],
      ["topic", call?.topic],
      ["key", storyLink(call?.key)],
      ["event", call?.id && eventLink(call.id)],
      ["attempts", entry.attempts > 1 && number(entry.attempts)],
      [isWaiting ? "waits for" : "waited for", entry.sources.map(describeSource).join(" or ")],
      [
        ["step", "call"].includes(entry.kind) ? "next attempt" : "until",
        isWaiting && due && `${formatTime(due)}, ${ago(due)}`,
      ],
      ["handles", entry.is_after_exception && "an exception from outside of steps"],
      ["warning", entry.warning],
      ["received", event?.topic],
      ["children", children && childCounts(view, entry)],
    ]),
    event && code(String(event.data.payload ?? JSON.stringify(event.data))),
    entry.result !== "null" && entry.result && code(entry.result),
    entry.error && errorText(entry.error),
    entry.failures.length > 0 &&
      h(
        "details",
        {},
        h("summary", {}, count(entry.failures.length, "failed attempt")),
        entry.failures.map(({ attempt, ended_ms: at, error }) => [
          h("p", {}, `Attempt ${attempt}, ${formatTime(at)}`),
          errorText(error),
        ]),
      ),
    view.parameters.get("children") === String(entry.number) && childTable(view, run.children),
  );
}

const describeSource = ([kind, name, key]) => `${kind} ${name}${key ? ` with key ${key}` : ""}`;

function childCounts(view, { number: entry, children: { completed, failed, total } }) {
  return h(
    "a",
    { href: view.link({ children: entry, children_after: null }) },
    `${number(completed)} of ${number(total)} completed`,
    failed > 0 && `, ${number(failed)} failed`,
  );
}

function childTable(view, children = []) {
  return [
    table(
      [
        ["job", (child) => child.id, "tight"],
        ["name", (child) => `${child.queue}/${child.name}`, "breaks"],
        ["state", (child) => badge(child.state), "tight"],
        ["result or error", (child) => truncate(child.error ?? child.result), "breaks"],
      ],
      children,
      { key: ({ id }) => id, href: ({ queue, id }) => jobLink(view, queue, id), label: "Children" },
    ),
    pageLinks(view, "children", children.length === PAGE_SIZE && children.at(-1).id),
  ];
}

/** Link to the first page, and to the one after `last` if there is one. */
function pageLinks(view, noun, last) {
  const name = `${noun}_after`;
  const link = (label, after) =>
    h("a", { class: "button", href: view.link({ [name]: after }) }, `${label} ${noun}`);
  const links = [view.parameters.has(name) && link("First", null), last && link("Next", last)];
  return links.some(Boolean) && inline(links);
}

export function sendSignal({ queue, id, name: workflow, entries }, onChange) {
  const sources = entries.flatMap((entry) => (entry.state === "waiting" ? entry.sources : []));
  openActionDialog({
    title: `Signal ${workflow} ${id}`,
    label: "Send",
    description: "The signal is buffered until the run waits for it.",
    fields: [
      { name: "name", label: "Name", value: sources.find(([kind]) => kind === "signal")?.[1] },
      { name: "value", label: "Value", kind: "textarea", value: "null", hint: "JSON" },
    ],
    command: ({ name, value }) =>
      command("workflow", "signal", queue, id, name || "NAME", truncate(value, 2_000)),
    run: async ({ name, value }) => {
      // Numbers keep their spelling, because a double would round large ones.
      const exact = (_, parsed, { source } = {}) => (source ? JSON.rawJSON(source) : parsed);
      const body = { name, value: JSON.parse(value, exact) };
      await request("POST", path`/queues/${queue}/runs/${id}/signals`, { body });
      onChange();
      return `Sent ${name}.`;
    },
  });
}
