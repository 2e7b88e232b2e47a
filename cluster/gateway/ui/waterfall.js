// Draw the rows of a run on one time axis. A row opens to its details, attempts or children.

import { badge, definitionList, errorText } from "./components.js";
import { h } from "./dom.js";
import { inline } from "./layout.js";
import { eventLink, handlerLink, storyLink } from "./links.js";
import { childSpans, endOf, startOf, unfold } from "./run_rows.js";
import { ago, duration, formatTime, number, prettyJson, truncate } from "./text.js";
import { screenUrl } from "./view.js";

const BAR_PERCENT_MIN = 0.5;
const NOTE_LENGTH_MAX = 140;
const TONES = {
  waiting: "warning",
  timed_out: "warning",
  interrupted: "warning",
  declined: "warning",
  retried: "warning",
  compensation: "warning",
  refused: "bad",
  failed: "bad",
};
const LEGEND = ["step", "call", "children", "wait", "compensation", "failed"];

/**
 * `chart` is {axis, now, isOpen(row), toggle(row), childrenOf(row), showChildren(row, after)}, where
 * a page of children is {rows, after, hasMore}.
 */
export function waterfall(chart, rows) {
  return h(
    "div",
    { class: "waterfall" },
    chart.axis.render(),
    lanes("Timeline", rows.map((row) => rowLanes(chart, row))),
  );
}

export const legend = ({ caption }) =>
  h(
    "div",
    { class: "row legend" },
    LEGEND.map((tone) => h("span", {}, h("span", { class: `bar ${tone}` }), tone)),
    caption && h("span", {}, caption),
  );

const lanes = (label, rows) => h("table", { "aria-label": label }, h("tbody", {}, rows));

function lane({ axis }, row, ...label) {
  return h(
    "tr",
    { key: row.key },
    h("td", { class: "name" }, label),
    h("td", { class: "number tight quiet" }, row.spans.length > 0 && duration(endOf(row) - startOf(row))),
    h("td", { class: "track" }, axis.shading, h("svg", { "aria-hidden": "true" }, bars(axis, row.spans))),
  );
}

/** Draw the spans, and a mark at each failure. Spans that touch and look alike become one bar. */
function bars(axis, spans) {
  const merged = [];
  const lastOfTone = new Map();
  for (const { from, to, tone } of spans) {
    const left = Math.min(axis.position(from), 100 - BAR_PERCENT_MIN);
    const right = Math.max(axis.position(to), left + BAR_PERCENT_MIN);
    const last = lastOfTone.get(tone);
    if (last && last.left <= left && left <= last.right) last.right = Math.max(last.right, right);
    else {
      merged.push({ left, right, tone });
      lastOfTone.set(tone, merged.at(-1));
    }
  }
  const rectangle = (tone, left, width, y, height) =>
    h("rect", { class: `bar ${tone}`, x: `${left.toFixed(2)}%`, width, y, height, rx: 1 });
  return [
    merged.map(({ left, right, tone }) => rectangle(tone, left, `${(right - left).toFixed(2)}%`, 7, 12)),
    spans.map(({ to, failure }) => failure && rectangle("failed", axis.position(to), 2, 4, 18)),
  ];
}

function rowLanes(chart, row) {
  const { kind, name, state, marks, entry, failure } = row;
  const isOpen = chart.isOpen(row);
  const onclick = () => chart.toggle(row);
  const note = entry ? entryNote(entry, onclick) : failure && errorLine(failure.error);
  const label = [
    h(
      "button",
      { "aria-expanded": String(isOpen), title: name, onclick },
      h("span", { class: "quiet" }, `${kind} `),
      name,
    ),
    state !== "completed" && badge(state, TONES[state]),
    marks
      .filter((mark) => mark === "retried" || mark === "compensation")
      .map((mark) => badge(mark, TONES[mark])),
    entry?.call?.handler && callNote(entry.call),
    note && h("span", { class: "note" }, note),
  ];
  return [
    lane(chart, row, label),
    isOpen && h("tr", { key: `below ${row.key}`, class: "below" }, h("td", {}, content(chart, row))),
  ];
}

/** An error starts with its class and message. */
const errorLine = (error) => truncate(error.split("\n")[0], NOTE_LENGTH_MAX);

const callNote = ({ handler, key }) =>
  h("span", { class: "note" }, "to ", handlerLink(handler), key ? [" with key ", storyLink(key)] : null);

function entryNote({ state, children, sources, event, failures, warning, due_ms: due }, onclick) {
  if (children) {
    const { completed, total, failed } = children;
    const failedText = failed ? `, ${number(failed)} failed` : "";
    return h("button", { onclick }, `${number(completed)} of ${number(total)} completed${failedText}`);
  }
  const parts = [
    failures.length > 0 && errorLine(failures.at(-1).error),
    event ? `received ${event.topic}` : truncate(describeSources(sources), NOTE_LENGTH_MAX),
    state === "waiting" && due && `${failures.length ? "next attempt" : "ends"} ${ago(due)}`,
    warning && `warning: ${truncate(warning, NOTE_LENGTH_MAX)}`,
  ];
  return parts.filter(Boolean).join("; ") || null;
}

const describeSources = (sources) =>
  sources.map(([kind, name, key]) => `${kind} ${name}${key ? ` with key ${key}` : ""}`).join(" or ");

const code = (text) => h("pre", { tabindex: 0 }, text);

function content(chart, row) {
  const { entry, failure } = row;
  if (row.rows) return lanes(row.name, unfold(row).map((each) => rowLanes(chart, each)));
  if (failure)
    return h("div", { class: "entry" }, errorText(failure.error), failure.log && code(failure.log));
  if (entry.children) return childLanes(chart, row);
  return [row.spans.length > 1 && attemptLanes(chart, row), entryDetails(entry)];
}

function attemptLanes(chart, { spans, entry }) {
  const rows = spans.map((span, index) => {
    const { failure } = span;
    const name = failure || entry.ended_ms ? `attempt ${failure?.attempt ?? entry.attempts}` : "next attempt";
    return lane(
      chart,
      { key: index, spans: [span] },
      name,
      index > 0 && h("span", { class: "quiet" }, "with its backoff"),
      failure && badge("failed", "bad"),
    );
  });
  return lanes("Attempts", rows);
}

function childLanes(chart, row) {
  const { rows = [], after, hasMore } = chart.childrenOf(row) ?? {};
  const childLane = (child) => {
    const { id, queue, name, state, error, result } = child;
    const outcome = error ? errorLine(error) : truncate(result, NOTE_LENGTH_MAX);
    return lane(
      chart,
      { key: id, spans: childSpans(child, chart.now) },
      h("a", { href: screenUrl("jobs", { queue, job: id }) }, `${queue}/${name} ${id}`),
      state !== "completed" && badge(state),
      outcome && h("span", { class: "note" }, outcome),
    );
  };
  const pageButton = (label, id) =>
    h("button", { class: "small", onclick: () => chart.showChildren(row, id) }, label);
  const buttons = [
    after && pageButton("First children"),
    hasMore && pageButton("Next children", rows.at(-1).id),
  ];
  const { error, warning } = row.entry;
  const rest = [error && errorText(error), warning, buttons.some(Boolean) && inline(buttons)].filter(Boolean);
  return [lanes("Children", rows.map(childLane)), rest.length > 0 && h("div", { class: "entry" }, rest)];
}

function entryDetails(entry) {
  const { state, call, event, result, ended_ms: ended, due_ms: due } = entry;
  const isWaiting = state === "waiting";
  return h(
    "div",
    { class: "entry" },
    definitionList([
      ["started", formatTime(entry.started_ms)],
      ["ended", ended && formatTime(ended)],
      ["topic", call?.topic],
      ["event", call?.id && eventLink(call.id)],
      ["attempts", entry.attempts > 1 && number(entry.attempts)],
      [isWaiting ? "waits for" : "waited for", describeSources(entry.sources)],
      [
        ["step", "call"].includes(entry.kind) ? "next attempt" : "until",
        isWaiting && due && `${formatTime(due)}, ${ago(due)}`,
      ],
      ["handles", entry.is_after_exception && "an exception from outside of steps"],
      ["warning", entry.warning],
    ]),
    event && code(prettyJson(String(event.data.payload ?? JSON.stringify(event.data)))),
    result && result !== "null" && code(prettyJson(result)),
    entry.failures.map(({ attempt, ended_ms: at, error }) => [
      h("p", { class: "quiet" }, `Attempt ${attempt} failed, ${formatTime(at)}`),
      errorText(error),
    ]),
  );
}
