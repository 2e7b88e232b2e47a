// The overview screen: the health of the cluster, and what to do about problems.

import { all, get } from "../api.js";
import { chart } from "../chart.js";
import { h } from "../dom.js";
import { commandLine, state, table } from "../components.js";
import { SPAN_MS, past, rates } from "../rates.js";
import { command, count, number } from "../text.js";
import { readsLog } from "../identity.js";

const EVERY_MS = 3_000;
const SHOWN = 5; // findings shown before the list is expanded
const seen = { revisions: [], lag: [], jobs: [], nodes: new Map() }; // kept while another screen is open

export function overview(view) {
  let health = null;
  let groups = [];
  let queues = [];

  const look = async () => {
    const options = { signal: view.signal };
    // Without a leader only local reads work, and that is when this screen matters most.
    const local = { level: "local" };
    [health, groups, queues] = await Promise.all([
      get("/health", {}, options),
      all("/groups", (last) => ({ after: last.name }), local, options).catch(() => groups),
      all("/queues", (last) => ({ after: last.queue }), local, options).catch(() => queues),
    ]);
    const now = Date.now();
    const newest = Math.max(0, ...health.nodes.map((node) => node.revision ?? 0));
    if (!seen.revisions.length && readsLog()) recall(now, newest);
    note(seen.revisions, now, newest);
    note(seen.lag, now, sum(groups, "lag"));
    note(seen.jobs, now, sum(queues, "waiting"));
    noteNodes(health.nodes, now);
    draw(now);
  };

  /** Load the chart's history in the background. */
  const recall = async (now, newest) => {
    seen.revisions.unshift(...(await past(now, newest, view.signal).catch(() => [])));
    draw(now);
  };

  const draw = (now) => {
    const rate = rates(seen.revisions, now);
    view.show(
      sentence(health),
      h(
        "div",
        { class: "tiles" },
        tile("Events per second", round(rate.at(-1)?.[1] ?? 0), rate, now, "#/events"),
        tile("Consumer lag", sum(groups, "lag"), seen.lag, now, "#/groups"),
        tile("Jobs waiting", sum(queues, "waiting"), seen.jobs, now, "#/jobs"),
        tile("Dead letters", sum(groups, "dead_held"), null, now, "#/groups"),
      ),
      members(health, now),
      checks(health),
    );
  };

  view.show(h("p", { class: "quiet" }, "Querying the nodes …"));
  view.every(EVERY_MS, look);
}

function sentence({ nodes, findings }) {
  const wrong = findings.filter((each) => each.level !== "ok");
  const problems = wrong.filter((each) => each.level === "problem");
  const sorted = [...problems, ...wrong.filter((each) => each.level !== "problem")];
  const tone = problems.length ? "bad" : wrong.length ? "warning" : "good";
  const text = headline(nodes, wrong, problems);
  return h(
    "section",
    { class: `card sentence ${tone}`, "aria-label": "State" },
    h("h1", { class: "breaks" }, text),
    wrong.length > 0 && h("ul", { class: "findings" }, sorted.slice(0, SHOWN).map(finding)),
    wrong.length > SHOWN &&
      h(
        "details",
        {},
        h("summary", {}, `${wrong.length - SHOWN} more`),
        h("ul", { class: "findings" }, sorted.slice(SHOWN).map(finding)),
      ),
  );
}

function headline(nodes, wrong, problems) {
  const leader = nodes.find((node) => node.leader)?.leader;
  const silent = nodes.filter((node) => node.unreachable).length;
  const missing = `${silent} of ${count(nodes.length, "node")} ${silent === 1 ? "does" : "do"} not respond`;
  if (!leader)
    return silent
      ? `Writes are unavailable: ${missing}.`
      : "Writes are unavailable: the nodes are electing a leader.";
  if (silent) return `${leader} is the leader and the cluster works, but ${missing}.`;
  if (problems.length) return `${count(problems.length, "problem")}: ${problems[0].detail}`;
  if (wrong.length)
    return `The cluster works, and ${wrong.length === 1 ? "one finding needs" : `${wrong.length} findings need`} attention.`;
  return `Healthy: ${count(nodes.length, "node")}, leader ${leader}.`;
}

function finding({ check, level, detail, remedy }) {
  return h(
    "li",
    { key: `${check} ${detail}` },
    state(level),
    h("span", { class: "breaks" }, detail),
    remedy &&
      (remedy.startsWith("cluster ")
        ? commandLine(remedy)
        : h("span", { class: "quiet breaks" }, remedy)),
  );
}

function tile(title, value, points, now, where) {
  return h(
    "a",
    { class: "card tile", href: where, "aria-label": `${title}: ${number(value)}` },
    h("p", { class: "quiet" }, title),
    h("p", { class: "value" }, number(value)),
    points && chart(points, now, SPAN_MS),
  );
}

/** The number of entries that a reachable node has not applied yet. */
function behind(node, nodes) {
  const newest = Math.max(...nodes.map((each) => each.commit_index ?? 0));
  return node.unreachable ? null : Math.max(0, newest - node.applied_index);
}

function noteNodes(nodes, now) {
  for (const node of nodes) {
    const points = seen.nodes.get(node.endpoint) ?? [];
    seen.nodes.set(node.endpoint, points);
    const lag = behind(node, nodes);
    if (lag !== null) note(points, now, lag);
  }
}

function members({ nodes }, now) {
  const addresses = Object.entries(
    nodes.find((node) => node.client_addresses)?.client_addresses ?? {},
  );
  const nameOf = ({ endpoint }) =>
    addresses.find(([, address]) => address === endpoint)?.[0] ?? endpoint;
  return h(
    "section",
    { class: "card" },
    h(
      "div",
      { class: "title" },
      h("h2", {}, "Nodes"),
      h("span", { class: "room" }),
      commandLine(command("status")),
    ),
    table(
      [
        ["node", (node) => node.node ?? nameOf(node)],
        [
          "state",
          (node) =>
            node.unreachable
              ? state("unreachable")
              : state(node.role, node.problem ? "bad" : undefined),
          "tight",
        ],
        [
          "entries behind",
          (node) =>
            h(
              "div",
              { class: "trend" },
              chart(seen.nodes.get(node.endpoint), now, SPAN_MS),
              number(behind(node, nodes)),
            ),
          "number",
        ],
        ["revision", (node) => number(node.revision), "number wide"],
        ["term", (node) => number(node.term), "number wide"],
        ["address", (node) => node.endpoint, "wide mono"],
        ["version", (node) => node.version ?? "–", "wide"],
      ],
      nodes,
      { key: (node) => node.endpoint, label: "Nodes" },
    ),
  );
}

function checks({ findings }) {
  const fine = findings.filter((each) => each.level === "ok");
  return h(
    "details",
    { class: "card" },
    h("summary", {}, `${count(fine.length, "check")} passed`),
    h("ul", { class: "findings" }, fine.map(finding)),
    commandLine(command("doctor")),
  );
}

function note(points, now, value) {
  points.push([now, value]);
  while (points.length > 2 && points[1][0] < now - SPAN_MS) points.shift();
}

const sum = (rows, name) => rows.reduce((total, row) => total + (row[name] ?? 0), 0);
const round = (value) => (value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
