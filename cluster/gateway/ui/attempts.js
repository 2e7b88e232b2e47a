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
};

export const stageBadge = (stage) => badge(stage, TONES[stage] ?? "");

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
      ["outcome", (item) => badge(item.outcome), "tight"],
      ["took", (item) => duration(item.duration_ms), "number tight"],
      ["node", (item) => item.node, "tight wide"],
      ["log", attemptLog, "line min-width"],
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
  if (!error && !output) return null;
  return h(
    "details",
    { class: "entry" },
    h("summary", {}, truncate(error || output)),
    error && h("pre", { class: hasFailed(attempt) && "problem", tabindex: 0 }, error),
    output && h("pre", { tabindex: 0 }, output),
  );
}

/** Render the stage of an event for each matching handler. */
export function stageTable(rows) {
  return table(
    [
      ["handler", (row) => handlerLink(row.handler), "breaks"],
      ["event state", (row) => stageBadge(row.stage), "tight"],
      ["because", (row) => row.because ?? "", "breaks"],
    ],
    rows,
    { key: (row) => `${row.handler} ${row.group}`, label: "Handlers of this event" },
  );
}
