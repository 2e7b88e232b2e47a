// Groups, queues and schedules can be paused, all in the same way.

import { act } from "./actions.js";
import { ask } from "./api.js";
import { h } from "./dom.js";
import { command } from "./text.js";

/**
 * A button that pauses something, or lets it go on. `kind` is the word of its command, `where` its
 * path in the API; `stops` and `goesOn` say what becomes of it.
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
