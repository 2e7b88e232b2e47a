// The overview screen: the health of the cluster, and what to do about problems.

import { get, getAll } from "../api.js";
import { chart } from "../chart.js";
import { h } from "../dom.js";
import { card, remark, spacer, titleBar } from "../layout.js";
import { commandLine, badge, table } from "../components.js";
import { SPAN_MS, fetchPastRevisions, rates } from "../rates.js";
import { command, count, duration, number } from "../text.js";
import { canReadLog } from "../identity.js";

const POLL_MS = 3_000;
const SHOWN_MAX = 3; // findings shown before the list is expanded
const SPAN_MS_MIN = 30_000; // of a chart that has few samples
// These are kept while another screen is open.
const samples = { revisions: [], lag: [], jobs: [], failures: [], nodes: new Map() };

export function overview(view) {
  let health = null;
  let totals = null;
  let dead = { total: 0, jobs: 0 }; // the dead letters, and how many of them are jobs

  const poll = async () => {
    const options = { signal: view.signal };
    // Without a leader only local reads work, and that is when this screen matters most.
    [health, totals] = await Promise.all([
      get("/health", {}, options),
      get("/totals", { level: "local" }, options).catch(() => null),
    ]);
    if (totals && totals.dead_letters !== dead.total)
      dead = await countDead(totals.dead_letters, options).catch(() => dead);
    const now = Date.now();
    const newest = Math.max(0, ...health.nodes.map((node) => node.revision ?? 0));
    if (!samples.revisions.length && canReadLog()) loadHistory(now, newest);
    addSample(samples.revisions, now, newest);
    if (totals) {
      addSample(samples.lag, now, totals.lag);
      addSample(samples.jobs, now, totals.jobs_waiting);
    }
    addSample(samples.failures, now, countFailures(health.nodes, totals));
    sampleNodes(health.nodes, now);
    draw(now);
  };

  /** Load the chart's history in the background. */
  const loadHistory = async (now, newest) => {
    samples.revisions.unshift(
      ...(await fetchPastRevisions(now, newest, view.signal).catch(() => [])),
    );
    draw(Date.now());
  };

  const draw = (now) => {
    view.show(
      healthSummary(health),
      tiles(health, totals, dead, now),
      nodeTable(health, now),
      passedChecks(health),
    );
  };

  view.show(remark("Querying the nodes …"));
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
    level !== "ok" && h("a", { class: "runbook", href: runbook }, "Open the runbook"),
  );
}

async function countDead(total, options) {
  const next = (last) => ({ after: last.queue });
  const queues = await getAll("/queues", next, { level: "local" }, options);
  return { total, jobs: queues.reduce((sum, queue) => sum + queue.dead, 0) };
}

/** Dead jobs and the dead letters of groups are on different screens. */
function deadLinks({ total, jobs }) {
  const links = [];
  if (jobs > 0) links.push({ text: count(jobs, "dead job"), url: "#/jobs?state=dead" });
  if (total > jobs) links.push({ text: count(total - jobs, "dead letter"), url: "#/groups" });
  return links;
}

function tiles({ nodes }, totals, dead, now) {
  const links = deadLinks(dead);
  // The totals have the failures of jobs, and the nodes those of handlers.
  const retriesUrl = totals?.recent_failures > 0 ? "#/jobs" : "#/handlers";
  return h(
    "div",
    { class: "tiles" },
    [
      { title: "Write rate", unit: "events/s", points: rates(samples.revisions), url: "#/events" },
      { title: "Consumer lag", unit: "events", points: samples.lag, url: "#/groups" },
      { title: "Queue depth", unit: "jobs", points: samples.jobs, url: "#/jobs" },
      {
        title: "Failures",
        unit: "in 1 min",
        points: samples.failures,
        url: links[0]?.url ?? retriesUrl,
        isBad: true,
        links,
      },
    ].map((item) => tile(item, now)),
  );
}

function tile({ title, unit, points, url, isBad, links = [] }, now) {
  const span = Math.min(SPAN_MS, Math.max(SPAN_MS_MIN, now - (points[0]?.[0] ?? now)));
  const value = number(points.length ? round(points.at(-1)[1]) : null);
  const peak = Math.max(
    0,
    ...points.filter(([time]) => time >= now - span).map(([, item]) => item),
  );
  return h(
    "div",
    { class: `card tile ${isBad && peak ? "bad" : ""}` },
    h(
      "p",
      { class: "row quiet" },
      h("a", { class: "whole", href: url, "aria-label": `${title}: ${value} ${unit}` }, title),
      links.map((link) => h("a", { class: "pill bad", href: link.url }, link.text)),
    ),
    h("p", { class: "value" }, value, " ", h("span", { class: "unit" }, unit)),
    chart(points, now, span),
    h(
      "p",
      { class: "caption" },
      h("span", {}, `last ${duration(span)}`),
      h("span", {}, `peak ${number(round(peak))}`),
    ),
  );
}

/** Add up the recent failures of the nodes and the cluster. */
function countFailures(nodes, totals) {
  const sources = [...nodes.filter((node) => !node.unreachable), ...(totals ? [totals] : [])];
  return sources.reduce((sum, item) => sum + item.recent_failures, 0);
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
  return card(
    titleBar(h("h2", {}, "Nodes"), spacer(), commandLine(command("status"))),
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

const round = (value) => (value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
