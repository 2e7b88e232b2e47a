// The pause and resume button of groups, queues and schedules.

import { openActionDialog } from "./actions.js";
import { request } from "./api.js";
import { actionButton } from "./components.js";
import { command } from "./text.js";

/**
 * `kind` is the noun of the command, `url` the API path and `need` the required grant. `pauseText`
 * and `resumeText` describe the effects of pausing and resuming.
 */
export function pauseButton({ kind, name, url, need, isPaused, pauseText, resumeText }, onChange) {
  const [verb, label] = isPaused ? ["resume", "Resume"] : ["pause", "Pause"];
  const open = () =>
    openActionDialog({
      title: `${label} ${name}`,
      label,
      description: isPaused ? resumeText : pauseText,
      command: () => command(kind, verb, name),
      run: async () => {
        await request("POST", `${url}/${verb}`);
        onChange();
        return isPaused ? `${name} is resumed.` : `${name} is paused.`;
      },
    });
  return actionButton(`${label} …`, [need], open);
}
