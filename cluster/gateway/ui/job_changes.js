// Retry or cancel any number of jobs, in any number of queues.

import { openActionDialog } from "./actions.js";
import { path, request } from "./api.js";
import { command, count } from "./text.js";

const BATCH_MAX = 1_000; // jobs that one request changes
export const WAITING_STATES = ["ready", "scheduled", "held"];

export const RETRY = {
  verb: "retry",
  resultField: "retried",
  states: ["dead"], // of the jobs that it takes from a search result
  button: (total) => `Retry ${count(total, "dead job")} …`,
  title: (total) => `Start ${count(total, "job")} now`,
  label: "Start now",
  description:
    "Dead jobs restart with a full set of attempts, and workflows at the failed step. Scheduled jobs start early.",
  report: (total) => `${count(total, "job")} may start now.`,
};

export const CANCEL = {
  verb: "cancel",
  resultField: "cancelled",
  states: [...WAITING_STATES, "running"],
  button: (total) => `Cancel ${count(total, "unfinished job")} …`,
  title: (total) => `Cancel ${count(total, "job")}`,
  label: "Cancel the jobs",
  description: "Waiting jobs will not start, and the workers of running jobs are asked to stop.",
  danger: true,
  report: (total) => `${count(total, "job")} cancelled.`,
};

/** Confirm and make a change. `selection` are the arguments of the equivalent command. */
export function changeJobs(change, idsByQueue, selection, onChange) {
  const { verb, label, description, danger } = change;
  const batches = [];
  for (const [queue, ids] of idsByQueue) {
    for (let first = 0; first < ids.length; first += BATCH_MAX)
      batches.push({ queue, ids: ids.slice(first, first + BATCH_MAX) });
  }
  let changed = 0;
  openActionDialog({
    title: change.title(batches.reduce((total, { ids }) => total + ids.length, 0)),
    label,
    description,
    danger,
    command: () =>
      [...idsByQueue.keys()].map((queue) => command("job", verb, queue, ...selection)).join("; "),
    run: async () => {
      // After an error, the button continues with the batch that failed.
      while (batches.length) {
        const { queue, ids } = batches[0];
        const result = await request("POST", path`/queues/${queue}/${verb}`, { body: { ids } });
        changed += result[change.resultField];
        batches.shift();
      }
      onChange();
      return change.report(changed);
    },
  });
}
