// The jobs screen: queues, their jobs by state, and one job with its attempts.

import { openActionDialog } from "../actions.js";
import { getAll, getIfExists, request, get, path } from "../api.js";
import { detectFormat, formatValue } from "../bytes.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark, stack } from "../layout.js";
import {
  actionButton,
  failedAttempts,
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  missingGrant,
  badge,
  screenLayout,
  table,
  tabs,
} from "../components.js";
import { PagedList } from "../lists.js";
import { pauseButton } from "../pause_button.js";
import { fetchSchedule, scheduleDetail, scheduleTable } from "../schedules.js";
import {
  ago,
  command,
  count,
  duration,
  formatTime,
  number,
  prettyJson,
  truncate,
} from "../text.js";
import { can } from "../identity.js";
import { NO_TIMELINE, fetchTimeline, jobLink, sendSignal, timeline } from "../timeline.js";

const QUEUE_GRANTS = ["observe", "jobs.read"];
const POLL_MS = 2_000;
const BATCH_MAX = 1_000; // jobs that one request changes
const WORKERS_UNFOLDED_MAX = 5;
const STATES = ["running", "ready", "scheduled", "held", "dead", "completed", "cancelled"];
const WAITING_STATES = ["ready", "scheduled", "held"];

export function jobs(view) {
  const lists = {
    queues: new PagedList(view, "queues", (item) => item.queue, "queues_"),
    schedules: new PagedList(view, "schedules", (item) => item.name, "schedules_"),
    jobs: new PagedList(view, "jobs", (job) => job.id),
  };
  const state = { queues: null, queue: null, jobs: null, job: null, schedule: null, problem: null };

  const load = async (parameters, update, options) => {
    const { queue, job, schedule, state: stateFilter } = Object.fromEntries(parameters);
    [update.queues, update.schedules] = await fetchLists(lists, options);
    if (parameters !== view.parameters) return;
    if (schedule) update.schedule = await fetchSchedule(schedule, options);
    update.queue = queue && (await getIfExists(path`/queues/${queue}`, options));
    if (!update.queue) return;
    if (job)
      [update.job, update.run] = await Promise.all([
        get(path`/queues/${queue}/jobs/${job}`, {}, options),
        fetchTimeline(parameters, options),
      ]);
    else
      [update.jobs, update.group] = await Promise.all([
        lists.jobs.fetch(path`/queues/${queue}/jobs`, options, {
          query: { state: stateFilter, order: "newest" },
        }),
        get(path`/groups/${`job.${queue}`}`, {}, options),
      ]);
  };

  const draw = () => {
    const { queue, job, schedule } = state;
    view.show(
      screenLayout({
        title: "Jobs and schedules",
        action: actionButton("Submit a job …", ["jobs.submit"], () =>
          submit(queue?.queue, refresh),
        ),
        problem: state.problem,
        list: state.queues && listCards(view, lists, state),
        detail: job
          ? jobDetail(view, job, state.run, refresh)
          : queue
            ? queueDetail(view, lists.jobs, state, refresh)
            : schedule && scheduleDetail(view, schedule, refresh),
      }),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    if (state.queue?.queue !== view.parameters.get("queue"))
      Object.assign(state, { queue: null, jobs: null, group: null });
    if (String(state.job?.id) !== view.parameters.get("job")) state.job = null;
    state.schedule = null;
    refresh();
  });
  draw();
}

function fetchLists({ queues, schedules }, options) {
  return Promise.all([
    can("observe")
      ? queues.fetch("/queues", options)
      : queues.fetchGranted("jobs.read", (name) => path`/queues/${name}`, options),
    can("schedules.read:*")
      ? schedules.fetch("/schedules", options)
      : schedules.fetchGranted("schedules.read", (name) => path`/schedules/${name}`, options),
  ]);
}

function listCards(view, lists, state) {
  const link = (selection) =>
    view.link({
      queue: null,
      job: null,
      schedule: null,
      state: null,
      ...lists.jobs.cleared,
      ...selection,
    });
  return stack(
    card(
      h("h2", {}, "Queues"),
      can(...QUEUE_GRANTS)
        ? lists.queues.render(state.queues, {
            table: (rows) => queueTable(rows, state.queue?.queue, link),
            empty: emptyState(
              "No queues yet. Submitting a job creates its queue.",
              commandLine(command("job", "submit", "mail", "send", "{}")),
            ),
          })
        : missingGrant(QUEUE_GRANTS),
      commandLine(command("queue", "list")),
    ),
    card(
      h("h2", {}, "Schedules"),
      can("schedules.read")
        ? lists.schedules.render(state.schedules, {
            table: (rows) => scheduleTable(rows, state.schedule?.schedule.name, link),
            empty: emptyState(
              "No schedules yet. A schedule publishes an event, writes a key or submits a job at set times.",
              commandLine(
                command("schedule", "add", "nightly", "0 3 * * *", "--publish", "backup.due"),
              ),
            ),
          })
        : missingGrant(["schedules.read"]),
      commandLine(command("schedule", "list")),
    ),
  );
}

function queueTable(queues, selected, link) {
  return table(
    [
      ["queue", (item) => item.queue, "breaks"],
      [
        "state",
        (item) =>
          item.paused
            ? badge("paused")
            : item.workers
              ? badge("active")
              : item.waiting
                ? badge("no worker", "warning")
                : badge("quiet"),
        "tight",
      ],
      ["waiting", (item) => number(item.waiting), "number"],
      ["running", (item) => number(item.running), "number"],
      ["dead", (item) => (item.dead ? badge(number(item.dead), "bad") : "0"), "number"],
      ["ended", (item) => number(item.ended), "number wide secondary"],
      ["workers", (item) => number(item.workers), "number wide secondary"],
    ],
    queues,
    {
      key: (item) => item.queue,
      selected,
      label: "Queues",
      href: (item) => link({ queue: item.queue }),
    },
  );
}

function queueDetail(view, list, { queue: { queue, paused, dead }, jobs: page, group }, onChange) {
  const stateFilter = view.parameters.get("state");
  const need = `jobs.manage:${queue}`;
  return detailCard(
    { key: `queue ${queue}`, label: `Queue ${queue}` },
    detailHeader(queue, view.link({ queue: null, state: null })),
    inline(
      pauseButton(
        {
          kind: "queue",
          name: queue,
          url: path`/groups/${`job.${queue}`}`,
          need,
          isPaused: paused,
          pauseText: "No jobs start until the queue is resumed. Running jobs continue.",
          resumeText: "Workers receive jobs again.",
        },
        onChange,
      ),
      dead > 0 &&
        actionButton(`Retry ${count(dead, "dead job")} …`, [need], () =>
          retryDead(queue, onChange),
        ),
    ),
    group && workerList(group),
    h("h3", {}, "Jobs, newest first"),
    tabs(view, "state", STATES, { after: null }),
    page &&
      list.render(page, {
        hint: "Id, name, key, tag or error",
        table: (rows) => jobTable(view, queue, rows),
        empty: emptyState(stateFilter ? `No job is ${stateFilter}.` : "No jobs."),
      }),
    commandLine(command("job", "list", queue, ...(stateFilter ? ["--state", stateFilter] : []))),
  );
}

/** Render the members of a queue's group. A group has at most 100. */
function workerList({ members, competing }) {
  if (!members.length) return remark("No worker is connected.");
  const running = new Map(competing.leases.map(({ member, events }) => [member, events]));
  return h(
    "details",
    { key: "workers", open: members.length <= WORKERS_UNFOLDED_MAX },
    h("summary", {}, `${count(members.length, "worker")} connected`),
    table(
      [
        ["worker", ({ member }) => member.replace(/@[^@]+$/, ""), "breaks"],
        ["host", ({ member }) => hostOf(member), "breaks"],
        ["running jobs", ({ member }) => number(running.get(member) ?? 0), "number"],
      ],
      members,
      { key: ({ member }) => member, label: "Workers" },
    ),
  );
}

/** Workers are named NAME@HOST by default, and those of a node NODE/BOOT_ID. */
function hostOf(member) {
  const node = /^([^/]+)\/[0-9a-f]{12}(\.\d+)?$/.exec(member)?.[1];
  return node ? `node ${node}` : (/@([^@]+)$/.exec(member)?.[1] ?? "–");
}

function jobTable(view, queue, rows) {
  const time = (job) =>
    (job.state === "scheduled" && job.due_ms) || (job.ended_ms ?? job.started_ms ?? job.submitted_ms);
  return table(
    [
      ["job", (job) => job.id, "tight"],
      [
        "name and payload",
        ({ name, payload_preview: preview }) => [
          name,
          h("span", { class: "subtitle mono", title: preview }, preview ?? "(not shown)"),
        ],
        "line",
      ],
      [
        "state",
        ({ state, attempt, due_ms: due }) => [
          stateBadge(state, due),
          WAITING_STATES.includes(state) &&
            attempt > 0 &&
            h("span", { class: "subtitle" }, `after ${count(attempt, "attempt")}`),
        ],
        "tight",
      ],
      ["run time", (job) => duration(runTime(job)), "number tight"],
      ["when", (job) => ago(time(job)), "tight quiet wide"],
    ],
    rows,
    { key: (job) => job.id, href: ({ id }) => jobLink(view, queue, id), label: `Jobs of ${queue}` },
  );
}

/** A scheduled job without a start time is a suspended workflow run. */
const stateBadge = (state, due) =>
  state === "scheduled" && !due ? badge("waiting", "warning") : badge(state);

/** The duration of the running or last attempt in ms, or null if the job waits or never ran. */
function runTime({ state, started_ms: started, ended_ms: ended }) {
  const end = state === "running" ? Date.now() : ended;
  return started && end ? Math.max(0, end - started) : null;
}

function jobDetail(view, job, run, onChange) {
  const isRun = run.entries.length > 0;
  const isDelayed = job.state === "scheduled" && !run.is_waiting;
  const signals = Object.entries(run.signals).map(([name, total]) => `${name} (${total})`);
  const { queue, id } = job;
  const needs = [`jobs.manage:${queue}`];
  const payload = { value: job.payload, value_encoding: job.payload_encoding };
  const isFinished = ["completed", "cancelled", "dead"].includes(job.state);
  return detailCard(
    { key: `job ${id}`, label: `Job ${id}` },
    detailHeader(`${job.name} ${id}`, view.link({ ...NO_TIMELINE, job: null })),
    inline(
      stateBadge(job.state, job.due_ms),
      run.is_cancelling && badge("is being cancelled", "warning"),
      job.progress !== null && h("span", { class: "quiet" }, `${job.progress} %`),
    ),
    job.progress !== null &&
      h("progress", { max: 100, value: job.progress, "aria-label": "Progress" }),
    definitionList([
      ["queue", queue],
      ["attempt", !isRun && number(job.attempt)],
      ["submitted", formatTime(job.submitted_ms)],
      ["starts", isDelayed && `${formatTime(job.due_ms)}, ${ago(job.due_ms)}`],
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
          () => retry(queue, [id], [id], onChange),
          "main",
        ),
      !isFinished && [
        isRun && actionButton("Signal …", [`jobs.submit:${queue}`], () => sendSignal(run, onChange)),
        actionButton("Cancel job …", needs, () => cancel(job, isRun, onChange), "danger"),
      ],
    ),
    textSection("Payload", formatValue(payload, detectFormat(payload))),
    job.result !== null && textSection("Result", prettyJson(job.result)),
    isRun && timeline(view, run),
    job.log && textSection(isFinished ? "Log of the last attempt" : "Log", job.log, "columns"),
    failedAttempts(job.failures),
    commandLine(command("job", "show", queue, id)),
    h("a", { href: `#/events?event=${id}` }, "Trace"),
  );
}

function textSection(title, text, kind) {
  return [h("h3", {}, title), h("pre", { class: kind, tabindex: 0 }, text || "(empty)")];
}

function retry(queue, ids, selection, onChange) {
  openActionDialog({
    title: `Start ${count(ids.length, "job")} now`,
    label: "Start now",
    description:
      "Dead jobs restart with a full set of attempts, and workflows at the failed step. Scheduled jobs start early.",
    command: () => command("job", "retry", queue, ...selection),
    run: async () => {
      let done = 0;
      for (let first = 0; first < ids.length; first += BATCH_MAX) {
        done += (
          await request("POST", path`/queues/${queue}/retry`, {
            body: { ids: ids.slice(first, first + BATCH_MAX) },
          })
        ).retried;
      }
      onChange();
      return `${count(done, "job")} may start now.`;
    },
  });
}

async function retryDead(queue, onChange) {
  const rows = await getAll(path`/queues/${queue}/jobs`, (last) => ({ after: last.id }), {
    state: "dead",
  });
  retry(
    queue,
    rows.map((job) => job.id),
    ["--state", "dead"],
    onChange,
  );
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
      const { cancelled } = await request("POST", path`/queues/${queue}/cancel`, {
        body: { ids: [id] },
      });
      onChange();
      return cancelled ? `${name} ${id} is cancelled.` : "It had already finished.";
    },
  });
}

/** Label a payload as `cluster job submit` does, so that a workflow gets its input decoded. */
function contentType(payload) {
  try {
    JSON.parse(payload);
    return "application/json";
  } catch {
    return "text/plain; charset=utf-8";
  }
}

function submit(queue, onChange) {
  openActionDialog({
    title: "Submit a job",
    label: "Submit",
    fields: [
      { name: "queue", label: "Queue", value: queue ?? "" },
      { name: "name", label: "Name", hint: "The name of a job or workflow, such as send" },
      { name: "payload", label: "Payload", kind: "textarea", value: "{}" },
      { name: "delay", label: "Not before", hint: "A delay, such as 10m. Optional." },
    ],
    command: ({ queue: to, name, payload, delay }) =>
      command(
        "job",
        "submit",
        to || "QUEUE",
        name || "NAME",
        truncate(payload, 2_000),
        ...(delay ? ["--delay", delay] : []),
      ),
    run: async ({ queue: to, name, payload, delay }) => {
      const { id } = await request("POST", path`/queues/${to}/jobs`, {
        body: { name, payload, content_type: contentType(payload), ...(delay ? { delay } : {}) },
      });
      onChange();
      return `Job ${id} is in ${to}.`;
    },
  });
}
