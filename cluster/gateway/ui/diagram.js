// One connected part of the map as SVG.

import { h } from "./dom.js";
import { BOX_HEIGHT, layOut } from "./graph.js";
import { count, rate } from "./text.js";

const NAME_LENGTH_MAX = 28;
const CHARACTER_WIDTH = 7.6; // of the monospace font
const CAPITAL_WIDTH = 9.5; // in the name of a kind
const STATUS_WIDTH = 70; // always reserved, so that a failure moves no box
const PADDING = 10;
const RETURN_OFFSET = 16; // separates an edge that points left from those that point right
const LABELLED_KINDS = { hook: ["call", "timer"], workflow: ["start"] }; // of edges, by their target
const compact = new Intl.NumberFormat("en-US", { notation: "compact" }).format;

/** Return "bad" or "warning" if a node needs attention, and otherwise "". */
export function toneOf({ problem, dead_letters: dead, state }) {
  if (problem || dead) return "bad";
  return state && state !== "enabled" ? "warning" : "";
}

/** `link(node)` is the URL that selects a node, and `selected` the id of the selected one. */
export function diagram(graph, selected, link) {
  const { width, height, boxes, routes } = layOut(graph, widthOf);
  return h(
    "svg",
    { key: graph.nodes[0].id, width, height },
    routes.map((route) => (route.cells.length > 1 ? arrow(route) : loop(route))),
    boxes.map((cell) => box(cell, cell.node.id === selected, link(cell.node))),
  );
}

function widthOf({ kind, name }) {
  const heading = kind.length * CAPITAL_WIDTH + STATUS_WIDTH;
  return Math.ceil(Math.max(heading, shorten(name).length * CHARACTER_WIDTH)) + 2 * PADDING;
}

/** Cut the middle, because related names differ at either end. */
function shorten(name) {
  const half = NAME_LENGTH_MAX / 2;
  return name.length > NAME_LENGTH_MAX ? `${name.slice(0, half - 1)}…${name.slice(-half)}` : name;
}

function box({ node, x, y, width }, isSelected, href) {
  const left = (kind, top, text) => h("text", { class: kind, x: PADDING, y: top }, text);
  const right = (kind, top, text) =>
    h("text", { class: kind, x: width - PADDING, y: top, "text-anchor": "end" }, text);
  const tone = toneOf(node);
  return h(
    "a",
    {
      key: node.id,
      href,
      class: `${node.kind} ${tone}`,
      transform: `translate(${x} ${y - BOX_HEIGHT / 2})`,
      "aria-label": `${node.kind} ${node.name}`,
      "aria-current": isSelected && "true",
    },
    h("title", {}, node.problem ? `${node.name}: ${node.problem}` : node.name),
    h("rect", { width, height: BOX_HEIGHT, rx: 8 }),
    left("kind", 17, node.kind),
    tone && right("status", 17, statusOf(node)),
    left("mono", 34, shorten(node.name)),
    left("", 50, rate(node.rate)),
    ["hook", "queue"].includes(node.kind) &&
      right(node.lag ? "lagging" : "", 50, `lag ${compact(node.lag)}`),
  );
}

function statusOf({ problem, dead_letters: dead, state }) {
  if (dead) return `${compact(dead)} dead`;
  return problem ? "problem" : state.split(",")[0];
}

function edgeGroup({ edge, cells }, ...shapes) {
  const traffic = `${edge.kind}, ${count(edge.count, "time")}, ${rate(edge.rate)}`;
  const title = `${cells[0].node.name} → ${cells.at(-1).node.name}: ${traffic}`;
  return h("g", { class: `edge ${edge.count ? "" : "idle"}` }, h("title", {}, title), shapes);
}

/** An edge from a box to itself, as when a job submits another one to its own queue. */
function loop(route) {
  const [{ x, y, width }] = route.cells;
  return edgeGroup(
    route,
    h("path", { class: "line", d: `M${x + width} ${y}c24 0 24 ${RETURN_OFFSET} 6 ${RETURN_OFFSET}` }),
    h("path", { d: `M${x + width} ${y + RETURN_OFFSET}l7 -4v8z` }),
  );
}

function arrow({ edge, cells }) {
  const source = cells[0];
  const target = cells.at(-1);
  const direction = Math.sign(target.x - source.x);
  const entryOf = (cell) => (direction > 0 ? cell.x : cell.x + cell.width);
  const exitOf = (cell) => (direction > 0 ? cell.x + cell.width : cell.x);
  const yOf = (cell) => (direction < 0 && cell.node ? cell.y + RETURN_OFFSET : cell.y);
  const curves = cells.slice(1).map((cell, index) => {
    const from = cells[index];
    const middle = (exitOf(from) + entryOf(cell)) / 2;
    const end = entryOf(cell) - 6 * direction;
    return `H${exitOf(from)}C${middle} ${yOf(from)} ${middle} ${yOf(cell)} ${end} ${yOf(cell)}`;
  });
  const isLabelled = LABELLED_KINDS[target.node.kind]?.includes(edge.kind);
  const label = { x: (exitOf(source) + entryOf(cells[1])) / 2, y: (yOf(source) + yOf(cells[1])) / 2 };
  return edgeGroup(
    { edge, cells },
    h("path", { class: "line", d: `M${exitOf(source)} ${yOf(source)}${curves.join("")}` }),
    h("path", { d: `M${entryOf(target)} ${yOf(target)}l${-7 * direction} -4v8z` }),
    isLabelled && h("text", { ...label, dy: -5 }, edge.kind),
  );
}
