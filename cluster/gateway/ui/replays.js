// Replays, which deliver a range of the log to a group or handler again without moving it.

import { openActionDialog } from "./actions.js";
import { request, get, path } from "./api.js";
import { h } from "./dom.js";
import { inline } from "./layout.js";
import { actionButton, badge } from "./components.js";
import { manageGroupNeed } from "./identity.js";
import { command, count, formatTime, number } from "./text.js";

const PREVIEW_EVENTS_MAX = 1_000; // events that a preview counts

/** Render the replays of these groups, newest first. */
export function replayList(replays, groups, onChange) {
  const matching = replays.filter((item) => groups.includes(item.group)).reverse();
  if (!matching.length) return null;
  return [h("h3", {}, "Replays"), matching.map((replay) => replayItem(replay, onChange))];
}

function replayItem(replay, onChange) {
  const { id, from_revision: from, to_revision: to, next_revision: next } = replay;
  const isRunning = replay.state === "running";
  const summary = `${number(from)} to ${number(to)}: ${count(replay.emitted, "event")} replayed`;
  return h(
    "div",
    { key: `replay ${id}`, class: "entry" },
    inline(
      badge(replay.state),
      h("span", {}, summary),
      h("span", { class: "quiet" }, formatTime(replay.wall_ms)),
      isRunning &&
        actionButton(
          "Cancel …",
          [manageGroupNeed(replay.group)],
          () => cancel(id, onChange),
          "small danger",
        ),
    ),
    isRunning &&
      h("progress", {
        value: next - from,
        max: to - from + 1,
        "aria-label": `Replay ${id}`,
      }),
  );
}

/**
 * Prompt for a range and replay it to all `groups`; a handler with node scope has several.
 * `commandWords(from, to)` starts the equivalent command.
 */
export function replay({ name, groups, pattern, commandWords }, onChange) {
  openActionDialog({
    title: `Replay events to ${name}`,
    label: "Replay",
    danger: true,
    description: `It receives the events again, marked as replayed, along with new ones. Its position does not change. Side effects are repeated.`,
    fields: [
      { name: "from", label: "From revision", value: "", hint: "Default: the oldest event." },
      { name: "to", label: "To revision", value: "", hint: "Default: the newest event." },
      { name: "key", label: "Only this key", hint: "Optional." },
      {
        name: "rate",
        label: "Maximum events per second",
        value: "100",
        hint: "Default: no limit.",
      },
    ],
    preview: (values) => previewReplay(pattern, values),
    command: ({ from, to, key, rate }) =>
      command(
        ...commandWords(from, to),
        ...(key ? ["--key", key] : []),
        ...(rate ? ["--rate", rate] : []),
      ),
    run: async (values) => {
      const { from, to, key, rate } = parseForm(values);
      const options = { ...(key ? { key } : {}), ...(rate ? { rate_per_s: rate } : {}) };
      for (const group of groups) {
        await request("POST", path`/groups/${group}/replays`, {
          body: { from_revision: from, to_revision: to, options },
        });
      }
      onChange();
      return `${name} will receive the events again.`;
    },
  });
}

/** Count the events that would be replayed. */
async function previewReplay(pattern, values) {
  const { from, to, key } = parseForm(values);
  const { events, cursor } = await get("/events/search", {
    pattern,
    key,
    from_revision: from,
    to_revision: to,
    limit: PREVIEW_EVENTS_MAX,
  });
  if (!events.length) return "No event in this range matches.";
  return `${cursor ? "More than " : ""}${count(events.length, "event")} of ${pattern}, starting at ${formatTime(events[0].time_ms)}.`;
}

function parseForm({ from, to, key, rate }) {
  const [first, last, perSecond] = [from, to, rate].map((text) => {
    if (text && !/^[1-9]\d*$/.test(text))
      throw new Error(`Expected a positive integer, got ${text}.`);
    return text ? Number(text) : undefined;
  });
  return { from: first ?? 1, to: last, key: key || undefined, rate: perSecond };
}

function cancel(id, onChange) {
  openActionDialog({
    title: `Cancel replay ${id}`,
    label: "Cancel the replay",
    danger: true,
    description: "Events that were already replayed stay delivered.",
    command: () => command("event", "replay-cancel", id),
    run: async () => {
      const { changed: wasRunning } = await request("DELETE", path`/replays/${id}`);
      onChange();
      return wasRunning ? `Replay ${id} is cancelled.` : "It had already finished.";
    },
  });
}
