// Tables of handler attempts, and of the processing stage of an event.

import { h } from "./dom.js";
import { state, table } from "./components.js";
import { duration, moment, number, short } from "./text.js";

const TONES = {
  done: "good",
  running: "good",
  ended: "good",
  would_run: "good",
  dead_letter: "bad",
  retrying: "warning",
  held: "warning",
  disabled: "warning",
  paused: "warning",
  unowned: "warning",
};

/** Render attempts with their errors, newest first. */
export function attemptTable(attempts) {
  return table(
    [
      [
        "event",
        (each) => h("a", { href: `#/events?event=${each.revision}` }, number(each.revision)),
        "tight",
      ],
      ["started", (each) => moment(each.started_ms), "tight"],
      ["outcome", (each) => state(each.outcome), "tight"],
      ["took", (each) => duration(each.duration_ms), "tight wide spare"],
      ["node", (each) => each.node, "tight wide"],
      [
        "error",
        (each) => h("span", { title: each.error ?? each.output }, short(each.error ?? each.output)),
        "line",
      ],
    ],
    attempts,
    {
      key: (each) => `${each.node} ${each.started_ms} ${each.revision} ${each.attempt}`,
      label: "Attempts",
    },
  );
}

/** Render the stage of an event for each matching handler. */
export function whereabouts(rows) {
  return table(
    [
      [
        "handler",
        (row) =>
          h(
            "a",
            { href: `#/handlers?${new URLSearchParams({ handler: row.handler })}` },
            row.handler,
          ),
        "breaks",
      ],
      ["event state", (row) => state(row.stage, TONES[row.stage] ?? ""), "tight"],
      ["because", (row) => row.because ?? "", "breaks"],
    ],
    rows,
    { key: (row) => `${row.handler} ${row.group}`, label: "Handlers of this event" },
  );
}
