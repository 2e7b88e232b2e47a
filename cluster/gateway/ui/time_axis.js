// A time axis that shortens long idle gaps. cluster/cli/jobs/time_axis.py follows the same rules.

import { h } from "./dom.js";
import { count, duration, formatTime } from "./text.js";

const GAP_MS_MIN = 1_000;
const GAP_FACTOR = 3; // a gap is shortened if it is this much longer than all that stays to scale
const GAP_PERCENT = 10; // the width of a shortened gap
const GAPS_PERCENT_MAX = 40; // of all of them
const LABEL_PERCENT = 11; // the distance between two labels
const TICK_PERCENT_MIN = 16;
const TICKS_MS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1_000, 60_000].flatMap((unit) => [1, 2, 5, 10, 30].map((each) => each * unit)),
  ...[1, 2, 6, 12, 24, 48, 168, 720, 2_400, 8_760].map((hours) => hours * 3_600_000),
];

export class TimeAxis {
  #parts = []; // {from, to, left, width, isGap}, with the last two numbers in percent
  #percentPerMs;

  /** A span is {from, to, isIdle}. */
  constructor(spans) {
    const times = [...new Set(spans.flatMap(({ from, to }) => [from, to]))].sort((a, b) => a - b);
    if (times.length === 1) times.push(times[0] + 1);
    this.from = times[0];
    this.to = times.at(-1);
    this.gaps = longGaps(times, spans);
    const scaledMs = this.to - this.from - totalMs(this.gaps);
    const gapsPercent = scaledMs ? Math.min(GAPS_PERCENT_MAX, this.gaps.length * GAP_PERCENT) : 100;
    this.#percentPerMs = (100 - gapsPercent) / (scaledMs || 1);
    let left = 0;
    const add = (from, to, isGap) => {
      const width = isGap ? gapsPercent / this.gaps.length : (to - from) * this.#percentPerMs;
      if (to > from) this.#parts.push({ from, to, left, width, isGap });
      left += width;
    };
    let time = this.from;
    for (const gap of this.gaps) {
      add(time, gap.from, false);
      add(gap.from, gap.to, true);
      time = gap.to;
    }
    add(time, this.to, false);
    // All rows share this, so a run with many gaps needs no element for each.
    const outline = this.#parts
      .filter((part) => part.isGap)
      .map((gap) => `M${gap.left.toFixed(2)} 0h${gap.width.toFixed(2)}v1h-${gap.width.toFixed(2)}z`);
    this.shading = h(
      "svg",
      { viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true" },
      h("path", { class: "gap", d: outline.join("") }),
    );
  }

  /** Return the position of a time, in percent. */
  position(time) {
    let low = 0;
    let high = this.#parts.length - 1;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.#parts[middle].to < time) low = middle + 1;
      else high = middle;
    }
    const { from, to, left, width } = this.#parts[low];
    return left + (width * (time - from)) / (to - from);
  }

  /** Say what was shortened, or return null. */
  get caption() {
    if (!this.gaps.length) return null;
    const gaps = `${count(this.gaps.length, "idle gap")} of ${duration(totalMs(this.gaps))}`;
    return `Shaded: ${gaps}${this.gaps.length > 1 ? " in all" : ""}, shortened. Ticks restart after a gap.`;
  }

  render() {
    const text = (x, y, anchor, label, kind) =>
      h("text", { x: `${x}%`, y, "text-anchor": anchor, class: kind }, label);
    const labels = this.#labels().map(({ x, label, isGap }) => [
      text(x, 29, "middle", label, isGap && "gap"),
      !isGap && h("line", { class: "tick", x1: `${x}%`, x2: `${x}%`, y1: 32, y2: 38 }),
    ]);
    const ends = [text(0, 12, "start", formatTime(this.from)), text(100, 12, "end", formatTime(this.to))];
    return h(
      "div",
      { class: "axis" },
      h("div", { class: "track" }, this.shading, h("svg", {}, ends, labels)),
    );
  }

  /** Label the longest gaps first, and then the ticks that still fit. */
  #labels() {
    const labels = [];
    const add = (x, label, isGap) => {
      if (labels.every((other) => Math.abs(other.x - x) >= LABEL_PERCENT)) labels.push({ x, label, isGap });
    };
    const gaps = this.#parts.filter((part) => part.isGap).sort(byLength);
    for (const { from, to, left, width } of gaps) add(left + width / 2, `⋯ ${duration(to - from)}`, true);
    const stepMs = TICKS_MS.find((ms) => ms * this.#percentPerMs >= TICK_PERCENT_MIN) ?? Infinity;
    for (const { from, to } of this.#parts.filter((part) => !part.isGap)) {
      for (let ms = stepMs; from + ms < to; ms += stepMs) {
        const x = this.position(from + ms);
        if (x < 100 - LABEL_PERCENT / 2) add(x, `+${tickText(ms, stepMs)}`, false);
      }
    }
    return labels;
  }
}

const totalMs = (gaps) => gaps.reduce((total, { from, to }) => total + to - from, 0);
const byLength = (a, b) => b.to - b.from - (a.to - a.from);

/** Use the unit of the step, because `duration` would round 90 s to 2 min. */
function tickText(ms, stepMs) {
  if (stepMs < 1_000 && ms >= 1_000) return `${ms / 1_000} s`;
  const [steps, unit] = duration(stepMs).split(" ");
  return `${(ms / stepMs) * steps} ${unit}`;
}

/** Return the gaps to shorten, in the order of time. Nothing starts, ends or works in a gap. */
function longGaps(times, spans) {
  const busy = spans.filter((span) => !span.isIdle).sort((a, b) => b.from - a.from);
  const gaps = [];
  let busyUntil = 0;
  times.slice(1).forEach((to, index) => {
    const from = times[index];
    while (busy.length && busy.at(-1).from <= from) busyUntil = Math.max(busyUntil, busy.pop().to);
    if (busyUntil <= from && to - from >= GAP_MS_MIN) gaps.push({ from, to });
  });
  gaps.sort(byLength);
  let restMs = times.at(-1) - times[0];
  let shortened = 0;
  gaps.forEach(({ from, to }, index) => {
    restMs -= to - from;
    if (to - from > GAP_FACTOR * restMs) shortened = index + 1;
  });
  return gaps.slice(0, shortened).sort((a, b) => a.from - b.from);
}
