// The map screen: topics, key prefixes, hooks, queues and workflows, and what triggers what.

import { get } from "../api.js";
import {
  badge,
  commandLine,
  copyable,
  detailHeader,
  emptyState,
  parameterForm,
  screenLayout,
  tabs,
} from "../components.js";
import { diagram, toneOf } from "../diagram.js";
import { h } from "../dom.js";
import { connectedParts, flowThrough } from "../graph.js";
import { card, inline, remark, spacer, stack } from "../layout.js";
import { command, count, formatTime } from "../text.js";
import { screenUrl } from "../view.js";
import { Zoom } from "../zoom.js";

const POLL_MS = 5_000;
const RESIZE_MS = 100;
const PAGES = {
  topic: ({ name }) => screenUrl("events", { pattern: name }),
  keys: ({ id }) => screenUrl("keys", { prefix: id.slice("keys:".length) }),
  hook: ({ handler }) => screenUrl("handlers", { handler }),
  queue: ({ name }) => screenUrl("jobs", { in: name }),
  workflow: runsUrl,
  signal: runsUrl,
};

/** The id of a workflow is workflow:QUEUE/NAME, and that of a signal begins in the same way. */
function runsUrl({ id, kind }) {
  const [queue, name] = id.slice(kind.length + 1).split("/");
  return screenUrl("runs", { in: queue, name });
}

export function map(view) {
  const state = { graph: null, problem: null, draft: null };

  const load = async (_, update, options) => {
    update.graph = await get("/map", { workflows: true }, options);
  };

  const show = () =>
    view.show(
      screenLayout({
        title: "Map",
        action: commandLine(command("hook", "map", "--workflows")),
        problem: state.problem,
        list: state.graph && content(view, state, zoom),
      }),
    );

  const draw = () => {
    show();
    if (zoom.measure()) show();
  };

  const zoom = new Zoom(draw);
  addEventListener("resize", view.throttle(RESIZE_MS, draw), { signal: view.signal });
  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    state.draft = null;
    draw();
    refresh();
  });
  draw();
}

function content(view, state, zoom) {
  const { graph } = state;
  if (!graph.nodes.length)
    return card(
      emptyState(
        "Nothing to draw yet. The map shows your hooks, what triggers them and what they write.",
        commandLine(command("dev", "--hooks", "hooks.toml")),
      ),
    );
  const selected = graph.nodes.find((node) => node.id === view.parameters.get("node"));
  const wanted = selected ? [selected] : matchingNodes(graph, view.parameters);
  const parts = connectedParts(flowThrough(graph, wanted.map((node) => node.id)));
  const link = (node) => view.link({ node: node === selected ? null : node.id });
  const frame = zoom.frame(parts.map((part) => diagram(part, selected?.id, link)));
  return stack(
    card(
      selected ? selection(view, selected) : filters(view, state),
      parts.length ? [zoom.controls(), frame] : emptyState("Nothing matches."),
      legend(graph),
    ),
    card(
      h(
        "details",
        { class: "entry" },
        h("summary", {}, "Export as Mermaid"),
        copyable(graph.mermaid, "diagram"),
        commandLine(command("hook", "map", "--mermaid", "--workflows")),
      ),
    ),
  );
}

function matchingNodes({ nodes }, parameters) {
  const text = (parameters.get("search") ?? "").trim().toLowerCase();
  const named = nodes.filter((node) => node.name.toLowerCase().includes(text));
  return parameters.has("show") ? named.filter(toneOf) : named;
}

function filters(view, state) {
  const value = view.parameters.get("search");
  const unhealthy = state.graph.nodes.filter(toneOf).length;
  return parameterForm(
    view,
    state,
    { name: "search", value, label: "Search the map", placeholder: "Name of any box" },
    h("button", {}, "Search"),
    spacer(),
    unhealthy > 0 && badge(`${unhealthy} unhealthy`, "bad"),
    tabs(view, "show", ["unhealthy"]),
  );
}

function selection(view, node) {
  const page = PAGES[node.kind] === runsUrl ? "runs" : node.kind;
  return [
    detailHeader(`The flow through ${node.name}`, view.link({ node: null })),
    node.problem && h("p", { class: "problem" }, node.problem),
    inline(h("a", { href: PAGES[node.kind](node) }, `Open the ${page}`)),
  ];
}

function legend({ events, from_ms: from, omitted }) {
  return remark(
    "Select a box to follow its flow. Rates cover the last minute. ",
    from && `Dashed arrows were not used by the ${count(events, "event")} since ${formatTime(from)}. `,
    omitted > 0 && `The size limit leaves out ${count(omitted, "item")}.`,
  );
}
