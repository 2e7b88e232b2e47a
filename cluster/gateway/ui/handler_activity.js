// What a handler is doing: charts of its attempts, and the progress of a hook on keys.

import { chart } from "./chart.js";
import { table } from "./components.js";
import { h } from "./dom.js";
import { card } from "./layout.js";
import { storyLink } from "./links.js";
import { count, duration, number, rate } from "./text.js";

const SPAN_MS = 900_000; // what the nodes keep
const SPAN_MS_MIN = 60_000;
const KEY_COUNT_MAX = 100_000; // where the nodes stop counting

/** Render the charts. They start at the oldest recorded attempt. */
export function activityTiles({ activity, interval_ms: intervalMs }) {
  if (!activity.length) return null;
  const end = Math.max(activity.at(-1).start_ms, Math.floor(Date.now() / intervalMs) * intervalMs);
  const span = Math.min(SPAN_MS, Math.max(SPAN_MS_MIN, end - activity[0].start_ms));
  const elapsedMs = span + Math.max(0, Date.now() - end);
  const byStart = new Map(activity.map((item) => [item.start_ms, item]));
  const series = (field) => {
    const points = [];
    for (let time = end - span; time <= end; time += intervalMs)
      points.push([time, byStart.get(time)?.[field] ?? 0]);
    return points;
  };
  const total = (field) => activity.reduce((sum, item) => sum + item[field], 0);
  const peak = (field) => Math.max(...activity.map((item) => item[field]));
  const tile = ({ title, value, unit, points, note, isBad }) =>
    h(
      "div",
      { class: `card tile ${isBad ? "bad" : ""}` },
      h("p", { class: "quiet" }, title),
      h("p", { class: "value" }, value, " ", h("span", { class: "unit" }, unit)),
      chart(points, end, span),
      h("p", { class: "caption" }, h("span", {}, `last ${duration(span)}`), h("span", {}, note)),
    );
  return h(
    "div",
    { key: "charts", class: "tiles" },
    tile({
      title: "Rate",
      value: rate((total("attempts") * 1_000) / elapsedMs),
      unit: "on average",
      points: series("attempts"),
      note: `peak ${rate((peak("attempts") * 1_000) / intervalMs)}`,
    }),
    tile({
      title: "Latency",
      value: duration(total("duration_ms_total") / total("attempts")),
      unit: "on average",
      points: activity.map((item) => [item.start_ms, item.duration_ms_total / item.attempts]),
      note: `longest ${duration(peak("duration_ms_max"))}`,
    }),
    tile({
      title: "Failures",
      value: number(total("failures")),
      unit: `of ${count(total("attempts"), "attempt")}`,
      points: series("failures"),
      note: total("conflicts") > 0 && `not counting ${count(total("conflicts"), "conflict")}`,
      isBad: total("failures") > 0,
    }),
  );
}

/** Render the passes and the failing keys of a hook on keys. */
export function keyProgress({ key_progress: passes, failing_keys: failing }) {
  if (!passes?.length) return null;
  return card(
    h("h2", {}, "Keys"),
    passes.map((pass) => passProgress(pass, passes.length > 1)),
    failing?.length > 0 &&
      table(
        [
          ["failing key", (item) => storyLink(item.key), "clipped"],
          ["failures", (item) => number(item.failures), "number"],
          ["error", (item) => item.error, "breaks"],
        ],
        failing,
        { label: "Failing keys" },
      ),
  );
}

function passProgress(pass, showsGroup) {
  const { listed, remaining, failing } = pass;
  const title = `Pass ${pass.pass_number}${showsGroup ? ` of ${pass.group}` : ""}`;
  return [
    h("p", {}, `${title} ${passState(pass)}.`, failing > 0 && ` Retrying ${keyCount(failing)}.`),
    pass.is_listing && h("progress", { max: listed + remaining, value: listed, "aria-label": title }),
  ];
}

function passState({ is_resetting: isResetting, is_listing: isListing, listed, remaining }) {
  if (isResetting) return "waits for the on_reset function";
  const sent = `has sent ${count(listed, "key")}`;
  return isListing ? `${sent}, with ${keyCount(remaining)} to go` : `${sent}, and none remain`;
}

const keyCount = (keys) => `${keys < KEY_COUNT_MAX ? "" : "at least "}${count(keys, "key")}`;
