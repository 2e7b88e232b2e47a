// A page of jobs.

import { table } from "./components.js";
import { h } from "./dom.js";
import { WAITING_STATES } from "./job_changes.js";
import { runTime, stateBadge } from "./job_detail.js";
import { ago, count, duration } from "./text.js";

export function jobTable(view, rows, { label, noun, showsQueue }) {
  const isRuns = noun === "run";
  const time = (job) =>
    (job.state === "scheduled" && job.due_ms) || (job.ended_ms ?? job.started_ms ?? job.submitted_ms);
  return table(
    [
      [noun, (job) => job.id, "tight"],
      ...(showsQueue ? [["queue", (job) => job.queue, isRuns ? "clipped wide" : "clipped"]] : []),
      [
        isRuns ? "name and input" : "name and payload",
        ({ name, payload_preview: preview, unique_key: key, is_trimmed: isTrimmed }) => [
          key?.startsWith(`${name}/`) ? key : name, // a run with an id
          h("span", { class: "subtitle mono", title: preview }, isTrimmed ? "(trimmed)" : (preview ?? "(not shown)")),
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
      [
        isRuns ? "duration" : "run time",
        (job) => duration(runTime(job)),
        `number tight ${showsQueue && !isRuns ? "wide secondary" : ""}`,
      ],
      ["when", (job) => ago(time(job)), "tight quiet wide"],
    ],
    rows,
    {
      key: (job) => job.id,
      selected: Number(view.parameters.get("job")),
      href: (job) => view.link({ queue: job.queue, job: job.id }),
      label,
    },
  );
}
