// The overview screen: the health of the cluster, and what to do about problems.

import { getAll, get } from "../api.js";
import { chart } from "../chart.js";
import { h } from "../dom.js";
import { commandLine, badge, table } from "../components.js";
import { SPAN_MS, fetchPastRevisions, rates } from "../rates.js";
import { command, count, number } from "../text.js";
import { canReadLog } from "../identity.js";

const POLL_MS = 3_000;
const SHOWN_MAX = 5; // findings shown before the list is expanded
const samples = { revisions: [], lag: [], jobs: [], nodes: new Map() }; // kept while another screen is open

export function overview(view) {
  let health = null;
  let groups = [];
  let queues = [];

  const poll = async () => {
    const options = { signal: view.signal };
    // Without a leader only local reads work, and that is when this screen matters most.
    const local = { level: "local" };
    [health, groups, queues] = await Promise.all([
      get("/health", {}, options),
      getAll("/groups", (last) => ({ after: last.name }), local, options).catch(() => groups),
      getAll("/queues", (last) => ({ after: last.queue }), local, options).catch(() => queues),
    ]);
    const now = Date.now();
    const newest = Math.max(0, ...health.nodes.map((node) => node.revision ?? 0));
    if (!samples.revisions.length && canReadLog()) loadHistory(now, newest);
    addSample(samples.revisions, now, newest);
    addSample(samples.lag, now, sum(groups, "lag"));
    addSample(samples.jobs, now, sum(queues, "waiting"));
    sampleNodes(health.nodes, now);
    draw(now);
  };

  /** Load the chart's history in the background. */
  const loadHistory = async (now, newest) => {
    samples.revisions.unshift(
      ...(await fetchPastRevisions(now, newest, view.signal).catch(() => [])),
    );
    draw(now);
  };

  const draw = (now) => {
    const rate = rates(samples.revisions, now);
    view.show(
      healthSummary(health),
      h(
        "div",
        { class: "tiles" },
        tile("Events per second", round(rate.at(-1)?.[1] ?? 0), rate, now, "#/events"),
        tile("Consumer lag", sum(groups, "lag"), samples.lag, now, "#/groups"),
        tile("Jobs waiting", sum(queues, "waiting"), samples.jobs, now, "#/jobs"),
        tile("Dead letters", sum(groups, "dead_held"), null, now, "#/groups"),
      ),
      nodeTable(health, now),
      passedChecks(health),
    );
  };

  view.show(h("p", { class: "quiet" }, "Querying the nodes …"));
  view.every(POLL_MS, poll);
}

function healthSummary({ nodes, findings }) {
  const issues = findings.filter((item) => item.level !== "ok");
  const problems = issues.filter((item) => item.level === "problem");
  const sorted = [...problems, ...issues.filter((item) => item.level !== "problem")];
  const tone = problems.length ? "bad" : issues.length ? "warning" : "good";
  const text = headline(nodes, issues, problems);
  return h(
    "section",
    { class: `card health ${tone}`, "aria-label": "State" },
    h("h1", { class: "breaks" }, text),
    issues.length > 0 && h("ul", { class: "findings" }, sorted.slice(0, SHOWN_MAX).map(finding)),
    issues.length > SHOWN_MAX &&
      h(
        "details",
        {},
        h("summary", {}, `${issues.length - SHOWN_MAX} more`),
        h("ul", { class: "findings" }, sorted.slice(SHOWN_MAX).map(finding)),
      ),
  );
}

function headline(nodes, issues, problems) {
  const leader = nodes.find((node) => node.leader)?.leader;
  const unreachable = nodes.filter((node) => node.unreachable).length;
  const missing = `${unreachable} of ${count(nodes.length, "node")} ${unreachable === 1 ? "does" : "do"} not respond`;
  if (!leader)
    return unreachable
      ? `Writes are unavailable: ${missing}.`
      : "Writes are unavailable: the nodes are electing a leader.";
  if (unreachable) return `${leader} is the leader and the cluster works, but ${missing}.`;
  if (problems.length) return `${count(problems.length, "problem")}: ${problems[0].detail}`;
  if (issues.length)
    return `The cluster works, and ${issues.length === 1 ? "one finding needs" : `${issues.length} findings need`} attention.`;
  return `Healthy: ${count(nodes.length, "node")}, leader ${leader}.`;
}

function finding({ check, level, detail, remedy, runbook }) {
  return h(
    "li",
    { key: `${check} ${detail}` },
    badge(level),
    h("span", { class: "breaks" }, detail),
    remedy &&
      (remedy.startsWith("cluster ")
        ? commandLine(remedy)
        : h("span", { class: "quiet breaks" }, remedy)),
    level !== "ok" && h("span", { class: "quiet breaks" }, `Runbook: ${runbook}`),
  );
}

function tile(title, value, points, now, url) {
  return h(
    "a",
    { class: "card tile", href: url, "aria-label": `${title}: ${number(value)}` },
    h("p", { class: "quiet" }, title),
    h("p", { class: "value" }, number(value)),
    points && chart(points, now, SPAN_MS),
  );
}

/** The number of entries that a reachable node has not applied yet. */
function applyLag(node, nodes) {
  const newest = Math.max(...nodes.map((item) => item.commit_index ?? 0));
  return node.unreachable ? null : Math.max(0, newest - node.applied_index);
}

function sampleNodes(nodes, now) {
  for (const node of nodes) {
    const points = samples.nodes.get(node.endpoint) ?? [];
    samples.nodes.set(node.endpoint, points);
    const lag = applyLag(node, nodes);
    if (lag !== null) addSample(points, now, lag);
  }
}

function nodeTable({ nodes }, now) {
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
      h("span", { class: "spacer" }),
      commandLine(command("status")),
    ),
    table(
      [
        ["node", (node) => node.node ?? nameOf(node)],
        [
          "state",
          (node) =>
            node.unreachable
              ? badge("unreachable")
              : badge(node.role, node.problem ? "bad" : undefined),
          "tight",
        ],
        [
          "entries behind",
          (node) =>
            h(
              "div",
              { class: "trend" },
              chart(samples.nodes.get(node.endpoint), now, SPAN_MS),
              number(applyLag(node, nodes)),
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

function passedChecks({ findings }) {
  const passed = findings.filter((item) => item.level === "ok");
  return h(
    "details",
    { class: "card" },
    h("summary", {}, `${count(passed.length, "check")} passed`),
    h("ul", { class: "findings" }, passed.map(finding)),
    commandLine(command("doctor")),
  );
}

function addSample(points, now, value) {
  points.push([now, value]);
  while (points.length > 2 && points[1][0] < now - SPAN_MS) points.shift();
}

const sum = (rows, name) => rows.reduce((total, row) => total + (row[name] ?? 0), 0);
const round = (value) => (value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
