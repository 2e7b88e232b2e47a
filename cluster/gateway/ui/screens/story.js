// The story screen: the runs, jobs, timers, events and calls of one key, and what its hooks wrote.

import { get } from "../api.js";
import { callBadge, callText, stageBadge } from "../attempts.js";
import {
  badge,
  commandLine,
  emptyState,
  errorText,
  parameterForm,
  screenLayout,
  table,
} from "../components.js";
import { h } from "../dom.js";
import { card, inline, remark, spacer, stack } from "../layout.js";
import { eventLink, handlerLink, runLink, storyLink, tagLinks } from "../links.js";
import { ago, command, formatTime } from "../text.js";
import { screenUrl } from "../view.js";

const POLL_MS = 3_000;
const MATCHED = { id: "job id", run_id: "id" };
const PROMPT = "Enter the key of an event or a call, a stored key, or a run's or job's id, key or tag.";

export function story(view) {
  const state = { story: null, problem: null, draft: null };

  const load = async (parameters, update, options) => {
    const { key, before } = Object.fromEntries(parameters);
    if (key) update.story = await get("/story", { key, before }, options);
  };

  const draw = () => {
    const { key, before } = Object.fromEntries(view.parameters);
    const field = { name: "key", value: key, label: "Key", changes: { before: null } };
    const flags = before ? ["--before", before] : [];
    view.show(
      screenLayout({
        title: "Key story",
        action: commandLine(command("hook", "story", key || "KEY", ...flags)),
        problem: state.problem,
        list: stack(
          parameterForm(view, state, field, h("button", {}, "Show")),
          !key && card(emptyState(PROMPT)),
          state.story && [
            jobCard(view, state.story),
            timerCard(state.story),
            eventCard(view, state.story),
          ],
        ),
      }),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    Object.assign(state, { story: null, problem: null, draft: null });
    draw();
    refresh();
  });
  draw();
}

const pageLink = (view, text, before) =>
  h("a", { class: "button", href: view.link({ before }) }, text);

function jobLink(job) {
  const { queue, name, id } = job;
  if (job.kind === "run") return runLink(job);
  return h("a", { href: screenUrl("jobs", { queue, job: id }) }, `${name} ${id}`);
}

function jobCard(view, { jobs, jobs_before: before }) {
  if (!jobs.length) return null;
  const matched = (job) => job.matched.map((each) => MATCHED[each] ?? each.replace("_", " "));
  return card(
    inline(
      h("h2", {}, "Runs and jobs, newest first"),
      spacer(),
      before && pageLink(view, "Older runs and jobs", before),
    ),
    table(
      [
        ["name", (job) => [h("span", { class: "quiet" }, `${job.kind} `), jobLink(job)], "breaks"],
        ["run id", (job) => storyLink(job.run_id), "breaks"],
        ["queue", (job) => job.queue, "breaks"],
        ["state", (job) => badge(job.is_waiting ? "waiting" : job.state)],
        ["submitted", (job) => formatTime(job.submitted_ms)],
        ["ended", (job) => job.ended_ms && formatTime(job.ended_ms)],
        ["tags", (job) => tagLinks(job.tags), "breaks"],
        ["found by", (job) => matched(job).join(", ")],
      ],
      jobs,
      { key: (job) => job.id, label: "Runs and jobs" },
    ),
    before && remark(`Only the newest ${jobs.length} are shown.`),
  );
}

function timerCard({ timers }) {
  if (!timers.length) return null;
  return card(
    h("h2", {}, "Timers"),
    table(
      [
        ["timer", (timer) => timer.name, "breaks"],
        ["topic", (timer) => timer.topic, "mono breaks"],
        ["handler", (timer) => handlerLink(timer.handler), "breaks"],
        ["state", (timer) => timer.state?.replace("_", " ")],
        ["due", (timer) => `${formatTime(timer.due_ms)}, ${ago(timer.due_ms)}`],
      ],
      timers,
      { key: (timer) => timer.id, label: "Timers" },
    ),
  );
}

function eventCard(view, { entries, before }) {
  return card(
    inline(
      h("h2", {}, "Events and calls, oldest first"),
      spacer(),
      before && pageLink(view, "Older", before),
      view.parameters.has("before") && pageLink(view, "Newest", null),
    ),
    entries.length
      ? h("ol", { class: "timeline story" }, entries.toReversed().map(entryItem))
      : emptyState("This part of the log has no events of this key that you may read."),
  );
}

function entryItem(entry) {
  const author = entry.run ? runLink(entry.run) : (entry.source ?? entry.actor);
  return h(
    "li",
    { key: entry.revision, class: "entry breaks" },
    inline(
      badge(entry.kind, ""),
      h("strong", {}, entry.topic ?? entry.key),
      h("code", {}, entry.text),
      spacer(),
      h("span", { class: "quiet" }, author && ["by ", author, " · "], formatTime(entry.time_ms)),
      eventLink(entry.revision),
    ),
    entry.handled.map(handling),
    entry.more_writes && remark("Only the first writes are shown."),
  );
}

function callLine({ status, text }) {
  const kind = status === "returned" ? "result" : "reason";
  return inline(h("span", { class: "quiet kind" }, kind), h("code", {}, text));
}

function handling({ handler, function: name, state, call, error, writes }) {
  const stateBadge = state === "ended" ? badge("ended without writes") : stageBadge(state);
  return h(
    "div",
    { class: "handling" },
    inline(
      h("span", {}, name && [h("code", {}, `${name}()`), " of "], handlerLink(handler)),
      call ? callBadge(call) : stateBadge,
    ),
    error ? errorText(error) : callText(call) && callLine(call),
    writes.map(({ kind, topic, key, text }) =>
      inline(
        h("span", { class: "quiet kind" }, kind),
        topic && h("code", {}, topic),
        kind !== "job" && storyLink(key),
        h("code", { class: "quiet" }, text),
      ),
    ),
  );
}
