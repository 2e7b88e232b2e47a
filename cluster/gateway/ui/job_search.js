// A search for jobs: its form, its result, and the actions on all of its matches. The filters are
// in the URL.

import { get, getAll, path } from "./api.js";
import { actionButton, commandLine, emptyState, errorAlert, tabs } from "./components.js";
import { h } from "./dom.js";
import { can } from "./identity.js";
import { CANCEL, RETRY, changeJobs } from "./job_changes.js";
import { jobTable } from "./job_table.js";
import { inline, remark, spacer } from "./layout.js";
import { PagedList } from "./lists.js";
import { notify } from "./notices.js";
import { command, count } from "./text.js";

const STATES = ["running", "waiting", "ready", "scheduled", "held", "dead", "completed", "cancelled"];
const MINUTE_MS = 60_000;
const REST_FACTOR = 20; // a search is repeated only after this multiple of its duration
const REST_MS_MAX = 60_000;
const CHEAP_MS = 250; // a faster one is repeated with every poll

/** The URL parameters of a search, for links that leave it. */
export const NO_SEARCH = {
  in: null,
  search: null,
  name: null,
  from: null,
  to: null,
  state: null,
  after: null,
};

export class JobSearch {
  #view;
  #list;
  #noun;
  #onlyRuns;
  #result = null; // {key, expiresAt}, and {page, counts} or {problem}

  constructor(view, { onlyRuns }) {
    this.#view = view;
    this.#noun = onlyRuns ? "run" : "job";
    this.#list = new PagedList(view, `${this.#noun}s`, (job) => job.id);
    this.#onlyRuns = onlyRuns;
  }

  /** The query parameters of the API. */
  get #filters() {
    const { search, name, from, to, state, in: queue } = Object.fromEntries(this.#view.parameters);
    return {
      queue,
      state,
      name,
      text: search,
      from_ms: from && Date.parse(from),
      to_ms: to && Date.parse(to) + MINUTE_MS - 1,
      runs: this.#onlyRuns || undefined,
    };
  }

  get #key() {
    return JSON.stringify([this.#filters, this.#list.after]);
  }

  /** Make the next `load` search again. */
  expire() {
    if (this.#result) this.#result = { ...this.#result, expiresAt: 0 };
  }

  /** Search, unless the result is recent. An open page must not keep a node scanning. */
  async load(options) {
    const key = this.#key;
    const previous = this.#result;
    if (previous?.key === key && Date.now() < previous.expiresAt) return;
    const startedAt = Date.now();
    const filters = this.#filters;
    const query = { ...filters, search: undefined, order: "newest" };
    const result = { key };
    try {
      [result.page, result.counts] = await Promise.all([
        this.#list.fetch("/jobs", options, { query }),
        get("/jobs/counts", filters, options),
      ]);
    } catch (problem) {
      if (problem.status === undefined) throw problem;
      result.problem = problem;
    }
    const hasExpired = this.#result !== previous;
    const tookMs = Date.now() - startedAt;
    const restMs = tookMs < CHEAP_MS ? 0 : Math.min(REST_MS_MAX, tookMs * REST_FACTOR);
    result.expiresAt = hasExpired || result.problem ? 0 : Date.now() + restMs;
    this.#result = result;
  }

  /** `onChange` expires and reloads the search. */
  render(onChange) {
    return [
      this.#form(onChange),
      tabs(this.#view, "state", STATES, { after: null }),
      this.#result?.key === this.#key ? this.#matches(onChange) : remark("Searching …"),
    ];
  }

  #form(onChange) {
    const onsubmit = (event) => {
      event.preventDefault();
      const fields = [...new FormData(event.target)].map(([name, text]) => [name, text.trim()]);
      this.#view.navigate({ ...Object.fromEntries(fields), after: null });
      onChange();
    };
    const field = (label, name, properties) =>
      h(
        "label",
        { class: name },
        h("span", {}, label),
        h("input", {
          name,
          value: this.#view.parameters.get(name) ?? "",
          maxlength: 200,
          autocomplete: "off",
          spellcheck: "false",
          ...properties,
        }),
      );
    return h(
      "form",
      { key: "filters", class: "filters", role: "search", onsubmit },
      field(`Search ${this.#noun}s`, "search", {
        type: "search",
        placeholder: `${this.#onlyRuns ? "Input" : "Payload"}, id, name, key, tag or error`,
      }),
      field("Queue", "in", { placeholder: "All queues" }),
      field("Exact name", "name"),
      field("Submitted from", "from", { type: "datetime-local" }),
      field("Submitted until", "to", { type: "datetime-local" }),
      h("button", { "aria-label": `Search the ${this.#noun}s` }, "Search"),
    );
  }

  #matches(onChange) {
    const { page, counts, problem } = this.#result;
    if (problem) return errorAlert(problem);
    const filters = this.#filters;
    const { queue } = filters;
    const label = `${this.#onlyRuns ? "Runs" : "Jobs"} of ${queue ?? "all queues"}`;
    return [
      counts.length > 0 &&
        inline(
          h("span", { role: "status" }, `${count(sum(counts), this.#noun)}, newest first`),
          spacer(),
          [RETRY, CANCEL].map((change) => bulkButton(change, this.#noun, filters, counts, onChange)),
        ),
      page.rows.length
        ? jobTable(this.#view, page.rows, { label, noun: this.#noun, showsQueue: !queue })
        : emptyState(emptyText(this.#noun, filters)),
      this.#list.pageLinks(page),
      commandLine(
        command(this.#onlyRuns ? "workflow" : "job", "list", ...(queue ? [queue] : []), ...flagsOf(filters)),
      ),
    ];
  }
}

const sum = (counts) => counts.reduce((total, { jobs }) => total + jobs, 0);

function emptyText(noun, { state, name, text, from_ms: from, to_ms: to }) {
  if (name || text || from || to) return `No ${noun}s match.`;
  return state ? `No ${noun} is ${state}.` : `No ${noun}s.`;
}

/** A button for the matches to which a change applies, in the queues that the user manages. */
function bulkButton(change, noun, filters, counts, onChange) {
  const need = ({ queue }) => `jobs.manage:${queue}`;
  const eligible = counts.filter(({ state }) => change.states.includes(state));
  if (!eligible.length) return null;
  const managed = eligible.filter((item) => can(need(item)));
  const chosen = managed.length ? managed : eligible; // a disabled button names the missing grant
  const onclick = async ({ target }) => {
    target.disabled = true;
    try {
      const state = change.states.length === 1 ? change.states[0] : filters.state;
      const flags = flagsOf({ ...filters, state });
      const idsByQueue = await fetchIds(filters, chosen);
      changeJobs(change, noun, idsByQueue, flags.length ? flags : ["--all"], onChange);
    } catch (problem) {
      notify(problem.message, "bad");
    } finally {
      target.disabled = false;
    }
  };
  const kind = change.danger && "danger";
  return actionButton(change.button(sum(chosen), noun), chosen.map(need), onclick, kind);
}

/** Fetch the ids before the confirmation, so that jobs which match later are left alone. */
async function fetchIds(filters, counts) {
  const idsByQueue = new Map();
  for (const { queue, state } of counts) {
    // Waiting runs are counted as scheduled, which would select more.
    const query = { ...filters, queue: undefined, state: filters.state ?? state };
    const ids = await getAll(path`/queues/${queue}/job-ids`, (after) => ({ after }), query);
    idsByQueue.set(queue, ids.concat(idsByQueue.get(queue) ?? []));
  }
  return idsByQueue;
}

function flagsOf({ state, name, text, from_ms: from, to_ms: to, runs }) {
  const time = (ms) => ms && new Date(ms).toISOString();
  const flags = Object.entries({ state, name, text, since: time(from), until: time(to) })
    .filter(([, value]) => value)
    .flatMap(([flag, value]) => [`--${flag}`, value]);
  return runs ? [...flags, "--runs"] : flags;
}
