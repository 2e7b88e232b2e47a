// The pause and resume button of groups, queues and schedules.

import { act } from "./actions.js";
import { ask } from "./api.js";
import { h } from "./dom.js";
import { command } from "./text.js";

/**
 * `kind` is the noun of the command, and `where` the API path. `stops` and `goesOn` describe the
 * effects of pausing and resuming.
 */
export function pauseButton({ kind, name, where, isPaused, stops, goesOn }, changed) {
  const [verb, label] = isPaused ? ["resume", "Resume"] : ["pause", "Pause"];
  const open = () =>
    act({
      title: `${label} ${name}`,
      label,
      about: isPaused ? goesOn : stops,
      command: () => command(kind, verb, name),
      run: async () => {
        await ask("POST", `${where}/${verb}`);
        changed();
        return isPaused ? `${name} is resumed.` : `${name} is paused.`;
      },
    });
  return h("button", { onclick: open }, `${label} …`);
}
