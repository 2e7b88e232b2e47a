// Tables of handler attempts, and of the processing stage of an event.

import { h } from "./dom.js";
import { badge, table } from "./components.js";
import { eventLink, handlerLink, storyLink } from "./links.js";
import { duration, formatTime, truncate } from "./text.js";

const TONES = {
  done: "good",
  running: "good",
  ended: "good",
  would_run: "good",
  dead_letter: "bad",
  retry: "warning",
  retrying: "warning",
  held: "warning",
  disabled: "warning",
  paused: "warning",
  unowned: "warning",
  declined: "warning",
  invalid_payload: "bad",
  call_failed: "bad",
  call_expired: "bad",
};

const CALL_LABELS = { returned: "done", unknown: "ended" };

export const stageBadge = (stage) => badge(stage, TONES[stage] ?? "");

/** How a call has ended. Only one that has returned is "done". */
export const callBadge = ({ status }) => stageBadge(CALL_LABELS[status] ?? status);

/** The result or the reason of a call, if it has one. */
export const callText = (call) => (call?.text === "null" ? null : call?.text);

/** A conflict has its reason in `error`, but the event only runs again. */
export const hasFailed = ({ error, outcome }) => Boolean(error) && outcome !== "conflict";

/** Render attempts with their errors and logs, newest first. */
export function attemptTable(attempts) {
  const isGroup = attempts.some((item) => item.function);
  return table(
    [
      ["event", (item) => eventLink(item.revision), "tight"],
      ["key", (item) => storyLink(item.key), "clipped"],
      ...(isGroup ? [["function", (item) => item.function, "tight"]] : []),
      ["started", (item) => formatTime(item.started_ms), "tight wide"],
      ["outcome", ({ call, outcome }) => (call ? callBadge(call) : badge(outcome)), "tight"],
      ["took", (item) => duration(item.duration_ms), "number tight"],
      ["node", (item) => item.node, "tight wide"],
      [attempts.some((item) => item.call) ? "result and log" : "log", attemptLog, "line min-width"],
    ],
    attempts,
    {
      key: (item) => `${item.node} ${item.started_ms} ${item.revision} ${item.attempt}`,
      label: "Attempts",
    },
  );
}

function attemptLog(attempt) {
  const { error, output } = attempt;
  const result = callText(attempt.call);
  if (!error && !output && !result) return null;
  return h(
    "details",
    { class: "entry" },
    h("summary", {}, truncate(error || result || output)),
    result && h("pre", { tabindex: 0 }, result),
    error && h("pre", { class: hasFailed(attempt) && "problem", tabindex: 0 }, error),
    output && h("pre", { tabindex: 0 }, output),
  );
}

/** Render the stage of an event for each matching handler. */
export function stageTable(rows) {
  return table(
    [
      ["handler", (row) => handlerLink(row.handler), "breaks"],
      ["event state", (row) => (row.call ? callBadge(row.call) : stageBadge(row.stage)), "tight"],
      ["because", (row) => row.because ?? callText(row.call) ?? "", "breaks"],
    ],
    rows,
    { key: (row) => `${row.handler} ${row.group}`, label: "Handlers of this event" },
  );
}
