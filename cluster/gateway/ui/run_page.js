// The page of a workflow run: its state, its waterfall, its output, its input and result, and its actions.

import { openActionDialog } from "./actions.js";
import { get, path, request } from "./api.js";
import { actionButton, commandLine, definitionList } from "./components.js";
import { h } from "./dom.js";
import {
  cancelButton,
  cancelChildrenButton,
  commonFields,
  contentSections,
  fetchJob,
  jobNotices,
  retryButton,
  runTime,
  stateBadges,
} from "./job_detail.js";
import { card, inline, remark, spacer, titleBar } from "./layout.js";
import { RunOutput } from "./run_output.js";
import { MARKS, childSpans, fold, rowsOf } from "./run_rows.js";
import { command, count, duration, formatTime, number, truncate } from "./text.js";
import { TimeAxis } from "./time_axis.js";
import { legend, waterfall } from "./waterfall.js";

const CHILDREN_PAGE = 50;
const OPEN_CHILDREN_MAX = 10; // a run with more children shows them on request
const DRAW_MS = 100; // between two drawings of new output
const RELOAD_MS = 250; // after a new status or the end
const REST_FACTOR = 10; // a long journal is read again only after this multiple of the time it took

export class RunPage {
  #view;
  #draw;
  #onChange;
  #job = null;
  #run = null;
  #output = null;
  #isClosed = false;
  #loadedAt = 0;
  #expiresAt = 0;
  #isOpen = new Map(); // by the key of a row
  #childrenAfter = new Map(); // by the number of an entry, like the next
  #children = new Map();

  /** `onChange` expires and reloads the page. */
  constructor(view, { draw, onChange }) {
    this.id = view.parameters.get("job");
    this.#view = view;
    this.#draw = draw;
    this.#onChange = onChange;
  }

  /** Stop following the run. */
  close() {
    this.#isClosed = true;
    this.#output?.close();
  }

  /** Make the next `load` read the run again. */
  expire() {
    this.#expiresAt = 0;
  }

  /** Read the job, its whole journal, and a page of children for each open entry. */
  async load(options) {
    const startedAt = Date.now();
    if (startedAt < this.#expiresAt) return;
    this.#expiresAt = startedAt;
    const { job, run } = await fetchJob(this.#view, options);
    if (!job) return;
    const url = path`/queues/${job.queue}/runs/${job.id}`;
    for (let page = run; page.more; ) {
      page = await get(url, { after: page.entries.at(-1).number }, options);
      run.entries.push(...page.entries);
    }
    const parents = run.entries.filter((entry) => entry.children);
    if (parents.reduce((total, { children }) => total + children.total, 0) <= OPEN_CHILDREN_MAX) {
      for (const entry of parents) this.#isOpen.set(entry.number, this.#isOpen.get(entry.number) ?? true);
    }
    const pages = parents
      .filter((entry) => this.#isOpen.get(entry.number))
      .map(async (entry) => [entry.number, await this.#fetchChildren(url, entry.number, options)]);
    this.#children = new Map(await Promise.all(pages));
    this.#job = job;
    this.#run = run;
    if (!this.#output && !this.#isClosed && !run.is_redacted) {
      const view = this.#view;
      const listener = { output: view.throttle(DRAW_MS, this.#draw), change: view.throttle(RELOAD_MS, this.#onChange) };
      this.#output = new RunOutput(job, listener);
    }
    this.#loadedAt = Date.now();
    // Unless it has expired meanwhile.
    this.#expiresAt &&= startedAt + (this.#loadedAt - startedAt) * REST_FACTOR;
  }

  async #fetchChildren(url, entry, options) {
    const after = this.#childrenAfter.get(entry);
    const rows = await get(`${url}/children/${entry}`, { after, limit: CHILDREN_PAGE + 1 }, options);
    return { rows: rows.slice(0, CHILDREN_PAGE), after, hasMore: rows.length > CHILDREN_PAGE };
  }

  /** Return null until the run is loaded. */
  render() {
    const job = this.#job;
    const run = this.#run;
    if (!job) return null;
    const onChange = this.#onChange;
    const signal = () => sendSignal(run, onChange);
    return [
      titleBar(
        h("h1", { class: "breaks" }, run.run_id ? `${run.name}/${run.run_id}` : `${run.name} ${run.id}`),
        stateBadges(job, run),
        spacer(),
        retryButton(job, "run", onChange),
        cancelChildrenButton(job, run, onChange),
        !job.ended_ms && actionButton("Signal …", [`jobs.submit:${job.queue}`], signal),
        cancelButton(job, "run", onChange),
      ),
      jobNotices(job, "run", "input, steps, result, errors and log"),
      summary(job, run),
      !job.is_trimmed && this.#timeline(),
      this.#output?.render(),
      card(
        contentSections(job, "Input"),
        commandLine(command("workflow", "show", job.queue, job.id)),
        h("a", { href: `#/events?event=${job.id}` }, "Trace"),
      ),
    ];
  }

  #timeline() {
    const job = this.#job;
    const now = job.ended_ms ?? this.#loadedAt;
    const rows = rowsOf(job, this.#run, now);
    const only = this.#view.parameters.get("only");
    const children = [...this.#children.values()].flatMap((page) => page.rows);
    const axis = new TimeAxis([
      ...ownSpans(job, this.#run, now),
      ...rows.flatMap((row) => row.spans),
      ...children.flatMap((child) => childSpans(child, this.#loadedAt)),
    ]);
    const chart = {
      axis,
      now: this.#loadedAt,
      isOpen: (row) => Boolean(this.#isOpen.get(row.key)),
      toggle: (row) => {
        this.#isOpen.set(row.key, !this.#isOpen.get(row.key));
        this.#draw();
        if (row.entry?.children) this.#onChange();
      },
      childrenOf: (row) => this.#children.get(row.key),
      showChildren: (row, after) => {
        this.#childrenAfter.set(row.key, after);
        this.#onChange();
      },
    };
    return card(
      inline(h("h2", {}, "Timeline"), spacer(), markTabs(this.#view, rows, only)),
      rows.length > 0
        ? [legend(axis), waterfall(chart, only ? rows.filter((row) => row.marks.includes(only)) : fold(rows))]
        : remark("The run has recorded no steps."),
      job.state === "running" && remark("The run is working. A step appears when its attempt has ended."),
    );
  }
}

/** Return the run's lifetime, and the time in which a step may be running that is not recorded yet. */
function ownSpans(job, run, now) {
  const lifetime = { from: job.submitted_ms, to: Math.max(job.submitted_ms, now), isIdle: true };
  if (job.state !== "running") return [lifetime];
  const from = run.entries.reduce((last, entry) => Math.max(last, entry.ended_ms), job.started_ms);
  return [lifetime, { from, to: Math.max(from, now) }];
}

function summary(job, run) {
  const { ignored_starts: ignored, last_ignored_ms: lastMs } = run;
  const fields = definitionList([
    ["queue", job.queue],
    ["id", job.id],
    ["submitted", formatTime(job.submitted_ms)],
    ["ended", job.ended_ms && formatTime(job.ended_ms)],
    ["duration", runTime(job) !== null && duration(runTime({ ...job, is_run: true }))],
    ["deadline", run.deadline_ms && formatTime(run.deadline_ms)],
    ["restarts", run.restarts > 0 && number(run.restarts)],
    ["status", run.status],
    ...commonFields(job, run),
    ["ignored", ignored > 0 && `${count(ignored, "start")} with the same id, last at ${formatTime(lastMs)}`],
  ]);
  const force = command("workflow", "retry", job.queue, job.id, "--force");
  return h(
    "section",
    { class: "card summary" },
    fields,
    run.is_compensated && [
      h("p", { class: "caution" }, "The run has compensated, so only a forced retry continues it."),
      commandLine(force),
    ],
    run.is_redacted && remark("Its data is hidden, because you may not read the event that started it."),
  );
}

/** Count the rows with each mark, as links that show only those. */
function markTabs(view, rows, only) {
  const tab = (mark, total) =>
    (total > 0 || mark === only) &&
    h(
      "a",
      { href: view.link({ only: mark }), "aria-current": mark === only && "true" },
      `${mark ?? "all"} (${number(total)})`,
    );
  const marked = MARKS.map((mark) => tab(mark, rows.filter((row) => row.marks.includes(mark)).length));
  return marked.some(Boolean) && h("div", { class: "tabs" }, tab(null, rows.length), marked);
}

function sendSignal({ queue, id, name: workflow, entries }, onChange) {
  const sources = entries.flatMap((entry) => (entry.state === "waiting" ? entry.sources : []));
  openActionDialog({
    title: `Signal ${workflow} ${id}`,
    label: "Send",
    description: "The signal is buffered until the run waits for it.",
    fields: [
      { name: "name", label: "Name", value: sources.find(([kind]) => kind === "signal")?.[1] },
      { name: "value", label: "Value", kind: "textarea", value: "null", hint: "JSON" },
    ],
    command: ({ name, value }) =>
      command("workflow", "signal", queue, id, name || "NAME", truncate(value, 2_000)),
    run: async ({ name, value }) => {
      // Numbers keep their spelling, because a double would round large ones.
      const exact = (_, parsed, { source } = {}) => (source ? JSON.rawJSON(source) : parsed);
      const body = { name, value: JSON.parse(value, exact) };
      await request("POST", path`/queues/${queue}/runs/${id}/signals`, { body });
      onChange();
      return `Sent ${name}.`;
    },
  });
}
