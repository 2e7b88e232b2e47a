// The details of a job, and the parts that the page of a workflow run shares with them.

import { openActionDialog } from "./actions.js";
import { get, path, request } from "./api.js";
import { detectFormat, formatValue } from "./bytes.js";
import {
  actionButton,
  badge,
  commandLine,
  definitionList,
  detailHeader,
  failedAttempts,
} from "./components.js";
import { h } from "./dom.js";
import { RETRY, WAITING_STATES, changeJobs } from "./job_changes.js";
import { detailCard, inline } from "./layout.js";
import { runUrl, tagLinks } from "./links.js";
import { ago, command, duration, formatTime, number, prettyJson, stuckText } from "./text.js";
import { screenUrl } from "./view.js";

const NAMED_MAX = 10; // children in one message

/**
 * Fetch the job that the URL selects, with the first page of its journal, which names its parent.
 * A run belongs to the screen "runs", and any other job to "jobs". If that is not this screen, go
 * there and return nothing.
 */
export async function fetchJob(view, options) {
  const { parameters } = view;
  const { queue, job: id } = Object.fromEntries(parameters);
  const [job, run] = await Promise.all([
    get(path`/queues/${queue}/jobs/${id}`, {}, options),
    get(path`/queues/${queue}/runs/${id}`, {}, options),
  ]);
  const screen = job.is_run ? "runs" : "jobs";
  if (screen === view.name) return { job, run };
  if (parameters === view.parameters && !view.signal.aborted)
    location.replace(screenUrl(screen, { queue, job: id }));
  return {};
}

/** A scheduled job without a start time is a suspended workflow run. */
export const stateBadge = (state, due) =>
  state === "scheduled" && !due ? badge("waiting", "warning") : badge(state);

/**
 * The time in ms since a run was submitted, up to its end. For another job, the duration of the
 * running or last attempt. Null if there is none.
 */
export function runTime(job) {
  const { state, is_run: isRun, started_ms: started, ended_ms: ended } = job;
  const end = ended ?? ((isRun || state === "running") && Date.now());
  return started && end ? Math.max(0, end - (isRun ? job.submitted_ms : started)) : null;
}

const isDelayed = (job) => job.state === "scheduled" && Boolean(job.due_ms);

export function jobDetail(view, { job, run }, onChange) {
  const { queue, id } = job;
  return detailCard(
    { key: `job ${id}`, label: `Job ${id}` },
    detailHeader(`${job.name} ${id}`, view.link({ queue: null, job: null })),
    inline(stateBadges(job, run)),
    jobNotices(job, "job", "payload, result, errors and log"),
    definitionList([
      ["queue", queue],
      ["attempt", number(job.attempt)],
      ["submitted", formatTime(job.submitted_ms)],
      ["started", job.started_ms && formatTime(job.started_ms)],
      ["run time", runTime(job) !== null && duration(runTime(job))],
      ["unique key", job.unique_key],
      ...commonFields(job, run),
    ]),
    inline(retryButton(job, "job", onChange), cancelButton(job, "job", onChange)),
    contentSections(job, "Payload"),
    failedAttempts(job.failures),
    commandLine(command("job", "show", queue, id)),
    h("a", { href: `#/events?event=${id}` }, "Trace"),
  );
}

export const stateBadges = (job, run) => [
  stateBadge(job.state, job.due_ms),
  run.is_cancelling && badge("is being cancelled", "warning"),
  job.progress !== null && h("span", { class: "quiet" }, `${job.progress} %`),
];

/** `details` names what the job loses when it is trimmed. */
export const jobNotices = (job, noun, details) => [
  job.stuck && h("p", { class: "caution" }, stuckText(job.stuck)),
  job.is_trimmed &&
    h(
      "p",
      { class: "caution" },
      `Trimmed: the ${details} of this ${noun} were deleted to stay within the limits on finished work. See `,
      h("code", {}, command("retention", "jobs")),
      ".",
    ),
  job.progress !== null && h("progress", { max: 100, value: job.progress, "aria-label": "Progress" }),
];

export function commonFields(job, { parent, parent_queue: queue, signals }) {
  const buffered = Object.entries(signals).map(([name, total]) => `${name} (${total})`);
  return [
    ["starts", isDelayed(job) && `${formatTime(job.due_ms)}, ${ago(job.due_ms)}`],
    ["waits for", job.waits_for],
    ["priority", job.priority !== "normal" && job.priority],
    ["kept until", job.forgotten_ms && `${formatTime(job.forgotten_ms)}, ${ago(job.forgotten_ms)}`],
    ["tags", tagLinks(job.tags)],
    ["key", job.order_key],
    ["tenant", job.tenant],
    ["parent", parent && h("a", { href: runUrl({ queue, id: parent }) }, parent)],
    ["buffered signals", buffered.join(", ")],
  ];
}

/** The payload, the result and the log. */
export function contentSections(job, payloadTitle) {
  if (job.is_trimmed) return null;
  const payload = { value: job.payload, value_encoding: job.payload_encoding };
  return [
    textSection(payloadTitle, formatValue(payload, detectFormat(payload))),
    job.result !== null && textSection("Result", prettyJson(job.result)),
    job.log && textSection(job.ended_ms ? "Log of the last attempt" : "Log", job.log),
  ];
}

const manageButton = ({ queue }, label, onclick, kind) =>
  actionButton(label, [`jobs.manage:${queue}`], onclick, kind);

export function retryButton(job, noun, onChange) {
  if (job.state !== "dead" && !isDelayed(job)) return null;
  const retry = () => changeJobs(RETRY, noun, new Map([[job.queue, [job.id]]]), [job.id], onChange);
  return manageButton(job, job.state === "dead" ? "Retry …" : "Start now …", retry, "main");
}

export const cancelButton = (job, noun, onChange) =>
  !job.ended_ms && manageButton(job, `Cancel ${noun} …`, () => cancel(job, noun, onChange), "danger");

export const cancelChildrenButton = (job, run, onChange) =>
  job.state === "dead" &&
  run.entries.some(mayContinue) &&
  manageButton(job, "Cancel its children …", () => cancelChildren(job, onChange), "danger");

function textSection(title, text) {
  return [h("h3", {}, title), h("pre", { tabindex: 0 }, text || "(empty)")];
}

function cancel({ queue, id, name, state }, noun, onChange) {
  openActionDialog({
    title: `Cancel ${name} ${id}`,
    label: `Cancel the ${noun}`,
    danger: true,
    description: noun === "run"
      ? "Its children are cancelled, and its function runs once more to clean up."
      : WAITING_STATES.includes(state)
        ? "The job will not start."
        : "Its worker is asked to stop. After the grace period its result is ignored.",
    command: () => command("job", "cancel", queue, id),
    run: async () => {
      const { cancelled, continuing } = await request("POST", path`/queues/${queue}/cancel`, {
        body: { ids: [id] },
      });
      onChange();
      const result = cancelled ? `${name} ${id} is cancelled.` : "It had already finished.";
      return continuing ? `${result} Below dead runs, these continue: ${named(continuing)}.` : result;
    },
  });
}

/** A failed child may be a dead run with children of its own. */
const mayContinue = ({ kind, state }) =>
  (kind === "children" && state !== "completed") || (kind === "call" && state === "waiting");

function cancelChildren({ queue, id, name }, onChange) {
  openActionDialog({
    title: `Cancel the children of ${name} ${id}`,
    label: "Cancel the children",
    danger: true,
    description: "The children and calls of a dead run continue until you cancel them.",
    command: () => command("job", "cancel", queue, id, "--children"),
    run: async () => {
      const result = await request("POST", path`/queues/${queue}/cancel`, {
        body: { ids: [id], children: true },
      });
      onChange();
      const stopped = result.cancelled_children;
      return stopped ? `Cancelled: ${named(stopped)}.` : "None of them was unfinished.";
    },
  });
}

function named({ jobs, calls_of: callers }) {
  const items = [
    ...jobs.map((job) => `${job.name} ${job.id} of run ${job.parent}`),
    ...callers.map((run) => `a call of run ${run}`),
  ];
  return items.slice(0, NAMED_MAX).join(", ") + (items.length > NAMED_MAX ? " and more" : "");
}
