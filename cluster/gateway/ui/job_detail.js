// One job or workflow run, with its attempts.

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
import { ago, command, duration, formatTime, number, prettyJson, stuckText } from "./text.js";
import { NO_TIMELINE, fetchTimeline, jobLink, sendSignal, timeline } from "./timeline.js";

const NAMED_MAX = 10; // children in one message

/** Fetch the job that the URL selects, and its timeline. */
export async function fetchJob(parameters, options) {
  const [job, run] = await Promise.all([
    get(path`/queues/${parameters.get("queue")}/jobs/${parameters.get("job")}`, {}, options),
    fetchTimeline(parameters, options),
  ]);
  return { job, run };
}

/** A scheduled job without a start time is a suspended workflow run. */
export const stateBadge = (state, due) =>
  state === "scheduled" && !due ? badge("waiting", "warning") : badge(state);

/** The duration of the running or last attempt in ms, or null if the job waits or never ran. */
export function runTime({ state, started_ms: started, ended_ms: ended }) {
  const end = state === "running" ? Date.now() : ended;
  return started && end ? Math.max(0, end - started) : null;
}

export function jobDetail(view, { job, run }, onChange) {
  const isRun = run.entries.length > 0;
  const isDelayed = job.state === "scheduled" && !run.is_waiting;
  const signals = Object.entries(run.signals).map(([name, total]) => `${name} (${total})`);
  const { queue, id } = job;
  const needs = [`jobs.manage:${queue}`];
  const payload = { value: job.payload, value_encoding: job.payload_encoding };
  const isFinished = ["completed", "cancelled", "dead"].includes(job.state);
  return detailCard(
    { key: `job ${id}`, label: `Job ${id}` },
    detailHeader(`${job.name} ${id}`, view.link({ ...NO_TIMELINE, queue: null, job: null })),
    inline(
      stateBadge(job.state, job.due_ms),
      run.is_cancelling && badge("is being cancelled", "warning"),
      job.progress !== null && h("span", { class: "quiet" }, `${job.progress} %`),
    ),
    job.stuck && h("p", { class: "caution" }, stuckText(job.stuck)),
    job.progress !== null &&
      h("progress", { max: 100, value: job.progress, "aria-label": "Progress" }),
    definitionList([
      ["queue", queue],
      ["attempt", !isRun && number(job.attempt)],
      ["submitted", formatTime(job.submitted_ms)],
      ["starts", isDelayed && `${formatTime(job.due_ms)}, ${ago(job.due_ms)}`],
      ["waits for", job.waits_for],
      ["started", !isRun && job.started_ms && formatTime(job.started_ms)],
      ["run time", !isRun && runTime(job) !== null && duration(runTime(job))],
      ["priority", job.priority !== "normal" && job.priority],
      ["tags", job.tags.join(", ")],
      ["key", job.order_key],
      ["tenant", job.tenant],
      ["unique key", job.unique_key],
      [
        "parent",
        run.parent && h("a", { href: jobLink(view, run.parent_queue, run.parent) }, run.parent),
      ],
      ["restarts", run.restarts > 0 && number(run.restarts)],
      ["buffered signals", signals.join(", ")],
    ]),
    inline(
      (job.state === "dead" || isDelayed) &&
        actionButton(
          job.state === "dead" ? "Retry …" : "Start now …",
          needs,
          () => changeJobs(RETRY, new Map([[queue, [id]]]), [id], onChange),
          "main",
        ),
      job.state === "dead" &&
        run.entries.some(mayContinue) &&
        actionButton("Cancel its children …", needs, () => cancelChildren(job, onChange), "danger"),
      !isFinished && [
        isRun && actionButton("Signal …", [`jobs.submit:${queue}`], () => sendSignal(run, onChange)),
        actionButton("Cancel job …", needs, () => cancel(job, isRun, onChange), "danger"),
      ],
    ),
    textSection("Payload", formatValue(payload, detectFormat(payload))),
    job.result !== null && textSection("Result", prettyJson(job.result)),
    isRun && timeline(view, run),
    job.log && textSection(isFinished ? "Log of the last attempt" : "Log", job.log),
    failedAttempts(job.failures),
    commandLine(command("job", "show", queue, id)),
    h("a", { href: `#/events?event=${id}` }, "Trace"),
  );
}

function textSection(title, text) {
  return [h("h3", {}, title), h("pre", { tabindex: 0 }, text || "(empty)")];
}

function cancel({ queue, id, name, state }, isRun, onChange) {
  openActionDialog({
    title: `Cancel ${name} ${id}`,
    label: "Cancel the job",
    danger: true,
    description: isRun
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
