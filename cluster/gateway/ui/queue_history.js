// The chart of a queue's last hours: a bar of completed and failed attempts for each interval.

import { badge } from "./components.js";
import { h } from "./dom.js";
import { inline, spacer } from "./layout.js";
import { duration, formatTime, number } from "./text.js";

const HEIGHT = 100;
const BAR_HEIGHT_MIN = 3; // so that one failure among thousands of attempts is visible
const SLOTS_MIN = 24; // so that the few bars of a new node are not wide

export function historyChart({ intervals, interval_ms: intervalMs }) {
  const total = (field) => number(intervals.reduce((sum, item) => sum + item[field], 0));
  const peak = Math.max(...intervals.map(({ completed, failed }) => completed + failed));
  const longestWait = Math.max(...intervals.map((item) => item.longest_wait_ms));
  const slots = Math.max(SLOTS_MIN, intervals.length);
  return h(
    "figure",
    { key: "history", class: "history", "aria-label": "Attempts of the last hours" },
    inline(
      badge(`${total("completed")} completed`, "good"),
      badge(`${total("failed")} failed`, "bad"),
      spacer(),
      h("span", {}, `longest wait ${duration(longestWait)}`),
    ),
    h(
      "svg",
      {
        class: "chart",
        viewBox: `0 0 ${slots} ${HEIGHT}`,
        preserveAspectRatio: "none",
        "aria-hidden": "true",
      },
      h("line", { x1: 0, x2: slots, y1: HEIGHT, y2: HEIGHT }),
      intervals.map((interval, index) => bar(interval, index, peak)),
    ),
    inline(
      `attempts since ${formatTime(intervals[0].start_ms)}`,
      spacer(),
      `peak ${number(peak)} in ${duration(intervalMs)}`,
    ),
  );
}

function bar({ start_ms: start, completed, failed, longest_wait_ms: wait }, index, peak) {
  const heightOf = (attempts) => attempts && Math.max(BAR_HEIGHT_MIN, (attempts / peak) * HEIGHT);
  const part = (kind, height, base) =>
    h("rect", { class: kind, x: index + 0.1, width: 0.8, y: HEIGHT - base - height, height });
  const attempts = `${number(completed)} completed, ${number(failed)} failed`;
  return h(
    "g",
    {},
    h("title", {}, `${formatTime(start)}: ${attempts}, longest wait ${duration(wait)}`),
    part("completed", heightOf(completed), 0),
    part("failed", heightOf(failed), heightOf(completed)),
  );
}
