// The jobs screen: queues and schedules, a search for jobs, and one job with its attempts.

import { openActionDialog } from "../actions.js";
import { getIfExists, request, get, path } from "../api.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark, stack } from "../layout.js";
import {
  actionButton,
  commandLine,
  detailHeader,
  emptyState,
  missingGrant,
  badge,
  screenLayout,
  table,
} from "../components.js";
import { PagedList } from "../lists.js";
import { pauseButton } from "../pause_button.js";
import { fetchSchedule, scheduleDetail, scheduleTable } from "../schedules.js";
import { command, count, number, truncate } from "../text.js";
import { can } from "../identity.js";
import { fetchJob, jobDetail } from "../job_detail.js";
import { JobSearch, NO_SEARCH } from "../job_search.js";
import { historyChart } from "../queue_history.js";

const QUEUE_GRANTS = ["observe", "jobs.read"];
const POLL_MS = 2_000;
const WORKERS_UNFOLDED_MAX = 5;

export function jobs(view) {
  const lists = {
    queues: new PagedList(view, "queues", (item) => item.queue, "queues_"),
    schedules: new PagedList(view, "schedules", (item) => item.name, "schedules_"),
  };
  const search = new JobSearch(view, { onlyRuns: false });
  const state = { queues: null, queue: null, job: null, schedule: null, problem: null };

  const load = async (parameters, update, options) => {
    const { in: queue, job, schedule } = Object.fromEntries(parameters);
    [update.queues, update.schedules] = await fetchLists(lists, options);
    if (parameters !== view.parameters) return;
    if (schedule) update.schedule = await fetchSchedule(schedule, options);
    update.queue = queue && (await getIfExists(path`/queues/${queue}`, options));
    if (parameters !== view.parameters) return;
    if (job) Object.assign(update, await fetchJob(view, options));
    else if (update.queue)
      [update.history, update.group] = await Promise.all([
        get(path`/queues/${queue}/history`, {}, options),
        get(path`/groups/${`job.${queue}`}`, {}, options),
      ]);
  };

  const loadMatches = async (parameters, _, options) => {
    if (can("jobs.read") && showsSearch(parameters)) await search.load(options);
  };

  const draw = () => {
    const { queue, job, schedule } = state;
    const matches =
      showsSearch(view.parameters) &&
      (can("jobs.read") ? search.render(onChange) : missingGrant(["jobs.read"]));
    view.show(
      screenLayout({
        title: "Jobs and schedules",
        action: actionButton("Submit a job …", ["jobs.submit"], () =>
          submit(queue?.queue, onChange),
        ),
        problem: state.problem,
        list: job && matches ? card(matches) : state.queues && listCards(view, lists, state),
        detail: job
          ? jobDetail(view, state, onChange)
          : schedule
            ? scheduleDetail(view, schedule, refresh)
            : matches && searchCard(view, state, matches, onChange),
      }),
    );
  };

  // A slow search does not delay the lists.
  const polls = [view.poll(POLL_MS, state, load, draw), view.poll(POLL_MS, {}, loadMatches, draw)];
  const refresh = () => polls.forEach((poll) => poll());
  const onChange = () => {
    search.expire();
    refresh();
  };
  view.onNavigate(() => {
    if (state.queue?.queue !== view.parameters.get("in"))
      Object.assign(state, { queue: null, history: null, group: null });
    if (String(state.job?.id) !== view.parameters.get("job")) state.job = null;
    state.schedule = null;
    draw();
    refresh();
  });
  draw();
}

/** A search stays beside the job that it found, but a plain link to a job starts none. */
function showsSearch(parameters) {
  if (parameters.has("job")) return Object.keys(NO_SEARCH).some((name) => parameters.has(name));
  return !parameters.has("schedule");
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
      ...NO_SEARCH,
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
    ],
    queues,
    {
      key: (item) => item.queue,
      selected,
      label: "Queues",
      href: (item) => link({ in: item.queue }),
    },
  );
}

function searchCard(view, state, matches, onChange) {
  return detailCard(
    { key: "search", label: "Jobs" },
    state.queue ? queueSummary(view, state, onChange) : h("h2", {}, "Jobs"),
    matches,
  );
}

function queueSummary(view, { queue: { queue, paused, ended }, history, group }, onChange) {
  const need = `jobs.manage:${queue}`;
  return [
    detailHeader(queue, view.link(NO_SEARCH)),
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
      remark(`${count(ended, "job")} ended so far`),
    ),
    history && historyChart(history),
    group && workerList(group),
  ];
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
