// The scale of the map: chosen with buttons, or the largest at which all of its diagrams fit.

import { h } from "./dom.js";
import { inline } from "./layout.js";

const SCALE_MIN = 0.05;
const SCALE_MAX = 2;
const READABLE_SCALE = 0.4; // the map gets smaller only on request
const BUTTON_FACTOR = 1.25;
const FIT_FACTOR = 0.98;

export class Zoom {
  #redraw;
  #chosen = null; // null: fit
  #fitMin = READABLE_SCALE;
  #scale = 1;
  #space = null; // {width, height, rowGap, columnGap} of the frame

  constructor(redraw) {
    this.#redraw = redraw;
  }

  /** Return the scrolling frame with these SVG elements. */
  frame(diagrams) {
    const sizes = diagrams.map((each) => each.properties);
    this.#scale = this.#chosen ?? fittingScale(sizes, this.#space, this.#fitMin);
    return h("div", { key: "map", class: "map" }, diagrams.map((each) => scaled(each, this.#scale)));
  }

  /** Return the buttons. Call `frame` first, which determines the scale. */
  controls() {
    const scale = this.#scale;
    const button = (text, label, wanted) =>
      h("button", { class: "small", "aria-label": label, title: label, onclick: () => this.#set(wanted) }, text);
    return inline(
      button("−", "Zoom out", Math.max(SCALE_MIN, scale / BUTTON_FACTOR)),
      button(`${Math.round(100 * scale)}%`, "Actual size", 1),
      button("+", "Zoom in", Math.min(SCALE_MAX, scale * BUTTON_FACTOR)),
      button("Fit", "Fit the whole map", null),
    );
  }

  /** Measure the frame after it was drawn, and return whether its size has changed. */
  measure() {
    const frame = document.querySelector(".map");
    if (!frame) return false;
    const pixels = (name) => parseFloat(getComputedStyle(frame)[name]);
    const before = this.#space;
    this.#space = {
      width: frame.clientWidth - 2 * pixels("paddingLeft") - 1, // clientWidth is rounded
      height: pixels("maxHeight") - 2 * pixels("paddingTop"),
      rowGap: pixels("rowGap"),
      columnGap: pixels("columnGap"),
    };
    return before?.width !== this.#space.width || before.height !== this.#space.height;
  }

  /** Change the scale, and keep the middle of the frame in place. */
  #set(chosen) {
    const frame = document.querySelector(".map");
    const x = (frame.scrollLeft + frame.clientWidth / 2) / frame.scrollWidth;
    const y = (frame.scrollTop + frame.clientHeight / 2) / frame.scrollHeight;
    this.#chosen = chosen;
    this.#fitMin = SCALE_MIN;
    this.#redraw();
    frame.scrollTo(x * frame.scrollWidth - frame.clientWidth / 2, y * frame.scrollHeight - frame.clientHeight / 2);
  }
}

function scaled({ key, properties: { width, height }, children }, scale) {
  const viewBox = `0 0 ${width} ${height}`;
  return h("svg", { key, viewBox, width: width * scale, height: height * scale }, children);
}

function fittingScale(sizes, space, least) {
  let scale = 1;
  while (space && scale > least && !fits(sizes, space, scale)) scale *= FIT_FACTOR;
  return Math.max(scale, least);
}

/** Wrap the diagrams into rows, as the frame does. */
function fits(sizes, space, scale) {
  let left = 0;
  let top = 0;
  let bottom = 0;
  for (const { width, height } of sizes) {
    if (width * scale > space.width) return false;
    if (left + width * scale > space.width) {
      left = 0;
      top = bottom + space.rowGap;
    }
    left += width * scale + space.columnGap;
    bottom = Math.max(bottom, top + height * scale);
  }
  return bottom <= space.height;
}
