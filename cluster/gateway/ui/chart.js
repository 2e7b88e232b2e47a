// A sparkline of the last minutes. It is hidden from screen readers, because its numbers are shown
// beside it.

import { h } from "./dom.js";

const WIDTH = 300;
const HEIGHT = 48;

/** `points` are [time in ms, value]; the chart ends at `now` and is `span` ms long. */
export function chart(points, now, span) {
  const visible = points.filter(([time]) => time >= now - span);
  const top = Math.max(1, ...visible.map(([, value]) => value));
  const x = (time) => (((time - now + span) / span) * WIDTH).toFixed(1);
  const y = (value) => (HEIGHT - 1 - (value / top) * (HEIGHT - 4)).toFixed(1);
  const line = visible
    .map(([time, value], index) => `${index ? "L" : "M"}${x(time)} ${y(value)}`)
    .join("");
  return h(
    "svg",
    {
      class: "chart",
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      preserveAspectRatio: "none",
      "aria-hidden": "true",
    },
    h("line", { x1: 0, x2: WIDTH, y1: HEIGHT - 0.5, y2: HEIGHT - 0.5 }),
    visible.length > 1 && [
      h("path", {
        class: "area",
        d: `${line}L${x(visible.at(-1)[0])} ${HEIGHT}L${x(visible[0][0])} ${HEIGHT}Z`,
      }),
      h("path", { class: "line", d: line }),
    ],
    visible.length > 0 &&
      h("path", { class: "dot", d: `M${x(visible.at(-1)[0])} ${y(visible.at(-1)[1])}h0` }),
  );
}
