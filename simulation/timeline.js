"use strict";
const byId = id => document.getElementById(id);
const run = JSON.parse(byId("run").textContent), moments = run.moments;
const [TIME, ACTOR, KIND, TEXT, TO, UNTIL] = [0, 1, 2, 3, 4, 5];
const ARROWS_MAX = 3000, LINES_MAX = 300, ROWS_MAX = 6, COLOURS = 12;
const AXIS = 24, GUTTER = 90, ROW = 16, BAND = 20;
const canvas = byId("chart"), context = canvas.getContext("2d");
const end = Math.max(run.end, run.begin + 1e-3), margin = (end - run.begin) * 0.02;
let left, right, width = 0, height = AXIS + 4, selected = null, colours = {};
let filtered = [], filteredMessages = [];  // indexes of the moments that match the filters
let hitTargets = [], pendingTexts = [];  // per frame: hoverable shapes, and labels drawn last

// --- lanes: the world, the nodes, the clients; overlapping bars get separate rows ---

const lanes = new Map();
const laneOf = actor => lanes.get(actor) || lanes.get("");
for (const name of ["", ...run.nodes, ...run.clients]) {
  const kind = name === "" ? "world" : run.nodes.includes(name) ? "node" : "client";
  lanes.set(name, { name, kind, bars: [], bands: [], ends: [] });
}
const covered = new Set();  // moments that need no marker of their own
const keyOf = (lane, time, actor, description) =>
  [time, actor, lane.kind === "client" || description].join();
for (const [actor, style, begin, end, description] of [...run.spans].sort((a, b) => a[2] - b[2])) {
  const lane = laneOf(actor), ends = lane.ends, span = { actor, style, begin, end, description };
  if (style !== "leads") covered.add(keyOf(lane, begin, actor, description));
  if (lane.kind === "client") covered.add(keyOf(lane, end, actor, description));
  if (style === "dead" || style === "leads") { lane.bands.push(span); continue; }
  const free = ends.findIndex(end => end <= begin);
  span.row = free < 0 ? Math.min(ends.length, ROWS_MAX - 1) : free;
  ends[span.row] = Math.max(ends[span.row] || 0, end);
  lane.bars.push(span);
}
for (const lane of lanes.values()) {
  const rows = Math.max(lane.ends.length, lane.kind === "client" ? 1 : 0);
  lane.top = height;
  lane.middle = height + rows * ROW + { world: 8, node: 4 + BAND / 2, client: -ROW / 2 }[lane.kind];
  height = lane.middle + { world: 16, node: BAND / 2 + ROW + 10, client: ROW / 2 + 4 }[lane.kind];
  lane.bottom = height;
}

// --- filters ---

const shown = {}, types = new Map();  // the first word of a message -> {count, colour, shown}
const typeOf = moment => types.get(moment[TEXT].split(" ", 1)[0]);
for (const moment of moments.filter(moment => moment[KIND] === "message")) {
  const name = moment[TEXT].split(" ", 1)[0];
  if (!types.has(name)) types.set(name, { count: 0, shown: true });
  types.get(name).count += 1;
}
byId("types").hidden = types.size === 0;
[...types].sort((a, b) => b[1].count - a[1].count).forEach(([name, type], number) => {
  const label = document.createElement("label"), box = document.createElement("input");
  const swatch = document.createElement("i"), count = document.createElement("small");
  type.colour = "m" + number % COLOURS;
  [box.type, box.checked, count.textContent] = ["checkbox", true, type.count];
  [swatch.textContent, swatch.style.color] = ["→", `var(--${type.colour})`];
  label.append(box, swatch, name + " ", count);
  box.addEventListener("change", () => { type.shown = box.checked; applyFilters(); });
  byId("types").append(label);
});
for (const box of document.querySelectorAll("input[data-kind]")) {
  const kind = box.dataset.kind, count = moments.filter(moment => moment[KIND] === kind).length;
  box.parentNode.querySelector("small").textContent = count;
  box.disabled = count === 0;
  shown[kind] = true;
  box.addEventListener("change", () => { shown[kind] = box.checked; applyFilters(); });
}
byId("text").addEventListener("input", applyFilters);

const matchesSearch = text => text.toLowerCase().includes(byId("text").value.toLowerCase());
function applyFilters() {
  [filtered, filteredMessages] = [[], []];
  moments.forEach((moment, index) => {
    const isMessage = moment[KIND] === "message";
    if (!shown[moment[KIND]] || isMessage && !typeOf(moment).shown) return;
    if (!matchesSearch(`${moment[ACTOR]} ${moment[TEXT]} ${moment[TO] || ""}`)) return;
    (isMessage ? filteredMessages : filtered).push(index);
  });
  refresh();
}

// --- drawing ---

const xOf = time => GUTTER + (time - left) / (right - left) * (width - GUTTER);
const timeOf = x => left + (x - GUTTER) / (width - GUTTER) * (right - left);
const isInView = (from, to) => to >= left && from <= right;
let isDrawPending = false, listTimer = 0;

function refresh() {
  if (!isDrawPending) requestAnimationFrame(() => { isDrawPending = false; draw(); });
  isDrawPending = true;
  clearTimeout(listTimer);
  listTimer = setTimeout(renderList, 120);
}

function draw() {
  const scale = window.devicePixelRatio || 1;
  width = canvas.clientWidth;
  canvas.style.height = height + 4 + "px";
  [canvas.width, canvas.height] = [width * scale, (height + 4) * scale];
  context.setTransform(scale, 0, 0, scale, 0, 0);
  context.font = "12px system-ui, sans-serif";
  context.textBaseline = "middle";
  [hitTargets, pendingTexts] = [[], []];
  for (const lane of lanes.values()) {
    fillRect("line", 0, lane.bottom - 1, width, 1);
    const colour = lane.kind === "node" ? "ink" : "dim";
    drawText(colour, lane.name || "world", 8, lane.middle, GUTTER - 12);
  }
  context.save();
  context.beginPath();
  context.rect(GUTTER, 0, width - GUTTER, height);
  context.clip();
  drawAxis();
  drawSpans();
  drawMessages();
  pendingTexts.forEach(text => drawText(...text));
  drawMarkers();
  drawEnd();
  context.restore();
}

function fillRect(colour, x, y, w, h) {
  context.fillStyle = colours[colour];
  context.fillRect(x, y, w, h);
}

// Draw text clipped to maxWidth, or nothing if too little of it would be readable.
function drawText(colour, text, x, y, maxWidth) {
  if (maxWidth < 20) return;
  context.save();
  context.beginPath();
  context.rect(x, y - 8, maxWidth, 17);
  context.clip();
  context.fillStyle = colours[colour];
  context.fillText(text, x, y + 0.5);
  context.restore();
}

function drawDashedLine(x, colour) {
  for (let y = AXIS; y < height; y += 8) fillRect(colour, x, y, 1, 4);
}

function drawAxis() {
  const rough = (right - left) * 110 / (width - GUTTER);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find(factor => factor * power >= rough);
  const digits = Math.max(0, -Math.floor(Math.log10(step) + 1e-9));
  for (let count = Math.ceil(left / step); count * step <= right; count += 1) {
    const x = xOf(count * step);
    fillRect("line", x, AXIS - 6, 1, height);
    drawText("dim", (count * step).toFixed(digits) + " s", x + 4, AXIS / 2, 100);
  }
}

function drawSpans() {
  for (const lane of lanes.values()) {
    const top = lane.middle - BAND / 2, from = xOf(run.begin);
    if (lane.kind === "node") fillRect("lane", from, top, xOf(end) - from, BAND);
    for (const span of lane.bands) {
      if (span.style === "dead" || shown.election) drawSpan(span, top, BAND);
    }
    for (const span of lane.bars) {
      const isShown = shown[span.style === "fault" ? "fault" : "client"];
      if (isShown && matchesSearch(span.actor + " " + span.description)) {
        drawSpan(span, lane.top + 2 + span.row * ROW, ROW - 2);
      }
    }
  }
}

function drawSpan(span, top, h) {
  if (!isInView(span.begin, span.end)) return;
  const from = Math.max(xOf(span.begin), GUTTER);
  const to = Math.min(Math.max(xOf(span.end), xOf(span.begin) + 2), width);
  fillRect(span.style, from, top, to - from, h);
  hitTargets.push({ box: [from, top, to, top + h], span });
  pendingTexts.push(["on", span.description, from + 4, top + h / 2, to - from - 6]);
}

function drawMessages() {
  const visible = filteredMessages.filter(index =>
    isInView(moments[index][TIME], moments[index][UNTIL] ?? moments[index][TIME]));
  let stride = 1;
  while (visible.length / stride > ARROWS_MAX) stride *= 2;
  // Sample by index, so that the same messages stay visible while panning.
  const arrows = visible.filter(index => index % stride === 0), paths = {};
  const count = visible.length.toLocaleString("en") + " messages in view";
  byId("note").textContent = types.size === 0 ? "" : stride === 1 ? count + "." :
    `${count}; one in ${stride} is drawn. Zoom in, or show fewer types, to see all.`;
  for (const index of arrows) {
    const path = paths[typeOf(moments[index]).colour] ||= new Path2D();
    hitTargets.push({ line: arrow(moments[index], path, arrows.length < 600), index });
  }
  context.globalAlpha = arrows.length > 1000 ? 0.35 : arrows.length > 200 ? 0.6 : 0.9;
  for (const [colour, path] of Object.entries(paths)) stroke(path, colour, 1.2);
  context.globalAlpha = 1;
}

function stroke(path, colour, w) {
  [context.strokeStyle, context.lineWidth] = [colours[colour], w];
  context.stroke(path);
}

// A lost message ends halfway, with a cross.
function arrow(moment, path, hasHead) {
  const from = laneOf(moment[ACTOR]).middle, target = laneOf(moment[TO]).middle;
  const isLost = moment[UNTIL] === null, x1 = xOf(moment[TIME]);
  const x2 = isLost ? x1 + 8 : xOf(moment[UNTIL]), to = isLost ? (from + target) / 2 : target;
  const angle = isLost ? 0 : Math.atan2(to - from, x2 - x1);
  path.moveTo(x1, from);
  path.lineTo(x2, to);
  for (const turn of isLost ? [0.8, 2.4, -0.8, -2.4] : hasHead ? [2.7, -2.7] : []) {
    path.moveTo(x2, to);
    path.lineTo(x2 + 7 * Math.cos(angle + turn), to + 7 * Math.sin(angle + turn));
  }
  return [x1, from, x2, to];
}

function drawMarkers() {
  const last = new Map(), labels = new Map();  // last x per lane and kind; pending label per lane
  const drawLabel = ({ x, y, text }, next) => {
    const maxWidth = next - x - 10;
    if (maxWidth >= Math.min(context.measureText(text).width, 90)) {
      drawText("ink", text, x, y, maxWidth);
    }
  };
  for (const index of filtered) {
    const [time, actor, kind, description] = moments[index], lane = laneOf(actor), x = xOf(time);
    if (!isInView(time, time)) continue;
    if (covered.has(keyOf(lane, time, actor, description))) continue;
    const y = lane.kind === "node" ? lane.middle + BAND / 2 + 9 : lane.middle;
    const markerKey = lane.name + "/" + kind;
    hitTargets.push({ point: [x, y], index });
    if (x - (last.get(markerKey) ?? -9) < 1.5) continue;  // it would overlap the previous marker
    last.set(markerKey, x);
    if (kind === "world") drawDashedLine(x, "world");
    context.fillStyle = colours[kind];
    context.textAlign = "center";
    context.fillText(run.marks[kind], x, y);
    context.textAlign = "left";
    if (labels.has(lane)) drawLabel(labels.get(lane), x);
    const needsActor = lane.kind === "world" && kind !== "world";
    labels.set(lane, { x: x + 8, y, text: needsActor ? actor + ": " + description : description });
  }
  for (const label of labels.values()) drawLabel(label, width);
}

function drawEnd() {
  const path = new Path2D(), x = xOf(end);
  if (selected !== null) {
    drawDashedLine(xOf(moments[selected][TIME]), "ink");
    if (moments[selected][KIND] === "message") arrow(moments[selected], path, true);
    stroke(path, "ink", 2.5);
  }
  if (run.failure === null || x < GUTTER || x > width + 2) return;
  const text = run.failure.split("\n", 1)[0];
  const w = Math.min(context.measureText(text).width + 12, 900);
  const from = Math.max(GUTTER, x + w < width ? x : x - w);
  const tooltip = formatTime(run.end) + "\n" + run.failure;
  hitTargets.push({ box: [x - 3, 0, x + 3, height], text: tooltip });
  fillRect("fail", x - 1, 0, 2, height);
  fillRect("fail", from, 2, w, 18);
  drawText("on", text, from + 6, 11, w - 8);
}

// --- text: the list, the tooltip and the selection ---

const formatTime = time => time.toFixed(6) + " s";
const describe = ([, , kind, description, to, until]) =>
  (to === null ? "" : "→ " + to + "  ") + description +
  (until !== null ? `  (until ${formatTime(until)})` :
    kind === "message" ? "  (never arrives)" : "");
const tooltipText = ({ text, span, index }) => text ??
  (span ?
    `${formatTime(span.begin)} to ${formatTime(span.end)}\n${span.actor}  ${span.description}` :
    `${formatTime(moments[index][TIME])}\n${moments[index][ACTOR]}  ${describe(moments[index])}`);

const inRange = () => [...filtered, ...filteredMessages]
  .filter(index => isInView(moments[index][TIME], moments[index][TIME])).sort((a, b) => a - b);

function renderList() {
  const all = inRange(), at = all.indexOf(selected), overflow = all.length - LINES_MAX;
  const from = Math.max(0, at < 0 ? overflow : Math.min(at - LINES_MAX / 2, overflow));
  const rows = all.slice(from, from + LINES_MAX).map(index => {
    const row = document.createElement("tr"), moment = moments[index];
    for (const text of [moment[TIME].toFixed(6), moment[ACTOR], moment[KIND], describe(moment)]) {
      row.insertCell().textContent = text;
    }
    row.classList.toggle("chosen", index === selected);
    row.addEventListener("click", () => select(index));
    return row;
  });
  byId("listed").textContent = overflow <= 0 ? `${all.length} moments in view.` :
    `${all.length.toLocaleString("en")} moments in view; the ${LINES_MAX} ` +
    `${at < 0 ? "last" : "around the chosen one"} are listed. Zoom in or show fewer to see all.`;
  document.querySelector("tbody").replaceChildren(...rows);
  const row = document.querySelector("tr.chosen"), box = byId("list");
  if (row) box.scrollTop = row.offsetTop - box.clientHeight / 2;
}

function select(index) {
  selected = index;
  byId("chosen").textContent = index === null ? "" : tooltipText({ index }).replace("\n", "  ");
  refresh();
}

function stepBy(count) {
  const all = inRange(), at = all.indexOf(selected), last = all.length - 1;
  const next = at < 0 ? (count > 0 ? 0 : last) : Math.max(0, Math.min(at + count, last));
  if (last >= 0) select(all[next]);
}

// --- panning and zooming ---

function setRange(from, to) {
  const w = Math.max(1e-5, Math.min(to - from, end - run.begin + 2 * margin));
  const earliest = run.begin - margin, latest = end + margin - w;
  left = Math.max(earliest, Math.min((from + to - w) / 2, latest));
  right = left + w;
  refresh();
}

const zoom = (factor, at) => setRange(at - (at - left) * factor, at + (right - at) * factor);
const pan = fraction =>
  setRange(left + (right - left) * fraction, right + (right - left) * fraction);
const zoomCentre = () => selected === null ? (left + right) / 2 : moments[selected][TIME];
const keys = {
  ArrowLeft: () => pan(-1 / 8), ArrowRight: () => pan(1 / 8),
  ArrowUp: () => stepBy(-1), ArrowDown: () => stepBy(1),
  "+": () => zoom(0.6, zoomCentre()), "=": () => zoom(0.6, zoomCentre()),
  "-": () => zoom(1 / 0.6, zoomCentre()),
  Home: () => setRange(run.begin - margin, end + margin),
  End: () => setRange(end - run.view, end + run.view * 0.04),
  Escape: () => select(null),
};
canvas.addEventListener("keydown", event => {
  if (event.ctrlKey || event.metaKey || event.altKey || !(event.key in keys)) return;
  event.preventDefault();
  byId("tip").hidden = true;
  keys[event.key]();
});
for (const button of document.querySelectorAll("button")) {
  button.addEventListener("click", () => keys[button.dataset.key]());
}
canvas.addEventListener("wheel", event => {
  event.preventDefault();
  const [x, y] = event.shiftKey ? [event.deltaY, 0] : [event.deltaX, event.deltaY];
  if (Math.abs(x) > Math.abs(y)) pan(x / width);
  else zoom(Math.exp(Math.max(-200, Math.min(y, 200)) * 0.002), timeOf(event.offsetX));
}, { passive: false });

let drag = null;  // the pointer position and visible range at the start of a drag
canvas.addEventListener("pointerdown", event => {
  drag = { x: event.offsetX, left, right, hasMoved: false };
  canvas.setPointerCapture(event.pointerId);
});
canvas.addEventListener("pointermove", event => {
  if (drag === null) { hover(event); return; }
  const offset = (event.offsetX - drag.x) / (width - GUTTER) * (drag.right - drag.left);
  drag.hasMoved ||= Math.abs(event.offsetX - drag.x) > 3;
  if (drag.hasMoved) setRange(drag.left - offset, drag.right - offset);
});
canvas.addEventListener("pointerup", event => {
  const item = drag && !drag.hasMoved ? nearest(event.offsetX, event.offsetY) : undefined;
  drag = null;
  if (item === undefined) return;
  select(item?.index ?? null);
  if (item) byId("chosen").textContent = tooltipText(item).replace("\n", "  ");
});
canvas.addEventListener("pointercancel", () => { drag = null; });
canvas.addEventListener("pointerleave", () => { byId("tip").hidden = true; });

// Markers first, then arrows, then the bars behind them.
function nearest(x, y) {
  let best = null, bestDistance = 7;
  for (const item of hitTargets) {
    const itemDistance = item.point ? Math.hypot(x - item.point[0], y - item.point[1]) - 3 :
      item.line ? distance(x, y, item.line) + 1 :
      x > item.box[0] - 2 && x < item.box[2] + 2 && y >= item.box[1] && y <= item.box[3] ? 5 : 9;
    if (itemDistance < bestDistance) [best, bestDistance] = [item, itemDistance];
  }
  return best;
}

function distance(x, y, [x1, y1, x2, y2]) {
  const dx = x2 - x1, dy = y2 - y1;
  const along = ((x - x1) * dx + (y - y1) * dy) / (dx ** 2 + dy ** 2 || 1);
  const fraction = Math.max(0, Math.min(along, 1));
  return Math.hypot(x - x1 - fraction * dx, y - y1 - fraction * dy);
}

function hover(event) {
  const tip = byId("tip"), item = nearest(event.offsetX, event.offsetY);
  tip.hidden = item === null;
  if (item === null) return;
  tip.textContent = tooltipText(item);
  const x = Math.min(event.clientX + 14, window.innerWidth - tip.offsetWidth - 8);
  const y = Math.min(event.clientY + 14, window.innerHeight - tip.offsetHeight - 8);
  [tip.style.left, tip.style.top] = [x + "px", y + "px"];
}

function loadColours() {
  const style = getComputedStyle(document.documentElement);
  for (const name of run.colours) colours[name] = style.getPropertyValue("--" + name).trim();
  refresh();
}
window.matchMedia("(prefers-color-scheme: dark)").addEventListener("change", loadColours);
new ResizeObserver(refresh).observe(canvas);
keys[run.failure === null ? "Home" : "End"]();
applyFilters();
loadColours();
