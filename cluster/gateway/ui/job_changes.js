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
  button: (total, noun) => `Retry ${count(total, `dead ${noun}`)} …`,
  title: (total, noun) => `Start ${count(total, noun)} now`,
  label: () => "Start now",
  descriptions: {
    job: "Dead jobs restart with a full set of attempts, and workflows at the failed step. Scheduled jobs start early.",
    run: "Dead runs continue at the failed step, unless they have compensated. Scheduled runs start early.",
  },
  report: (total, noun) => `${count(total, noun)} may start now.`,
};

export const CANCEL = {
  verb: "cancel",
  resultField: "cancelled",
  states: [...WAITING_STATES, "running"],
  button: (total, noun) => `Cancel ${count(total, `unfinished ${noun}`)} …`,
  title: (total, noun) => `Cancel ${count(total, noun)}`,
  label: (noun) => `Cancel the ${noun}s`,
  descriptions: {
    job: "Waiting jobs will not start, and the workers of running jobs are asked to stop.",
    run: "Their children are cancelled, and their functions run once more to clean up.",
  },
  danger: true,
  report: (total, noun) => `${count(total, noun)} cancelled.`,
};

/**
 * Confirm and make a change. `noun` is "job" or "run", and `selection` are the arguments of the
 * equivalent command.
 */
export function changeJobs(change, noun, idsByQueue, selection, onChange) {
  const { verb, label, descriptions, danger } = change;
  const batches = [];
  for (const [queue, ids] of idsByQueue) {
    for (let first = 0; first < ids.length; first += BATCH_MAX)
      batches.push({ queue, ids: ids.slice(first, first + BATCH_MAX) });
  }
  let changed = 0;
  openActionDialog({
    title: change.title(batches.reduce((total, { ids }) => total + ids.length, 0), noun),
    label: label(noun),
    description: descriptions[noun],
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
      return change.report(changed, noun);
    },
  });
}
