// Dead letters grouped by error, and the actions on them.

import { openActionDialog } from "./actions.js";
import { request, path } from "./api.js";
import { h } from "./dom.js";
import { inline } from "./layout.js";
import { actionButton, table } from "./components.js";
import { PagedList } from "./lists.js";
import { command, count, formatTime, number, truncate } from "./text.js";

const BATCH_SIZE = 100;

/** Group letters whose errors differ only in numbers, largest first: [{error, letters}]. */
export function groupByError(letters) {
  const groups = Map.groupBy(letters, (letter) =>
    letter.error.split("\n")[0].replace(/[0-9a-f]*[0-9][0-9a-f]*/g, "0"),
  );
  return [...groups.values()]
    .map((members) => ({ error: members.at(-1).error.split("\n")[0], letters: members }))
    .sort((a, b) => b.letters.length - a.letters.length);
}

/**
 * Render the letters of one error, with bulk actions that require `needs`. `isOnly` means that the
 * group has no other letters.
 */
export function letterGroup(view, group, { error, letters }, { needs, onChange, isOnly }) {
  const keyOf = (letter) => letter.revision;
  const list = new PagedList(view, "dead letters", keyOf, `letters_${letters[0].revision}_`);
  const page = list.slice(letters);
  const link = (letter) => view.link({ letter: letter.revision });
  const revisions = letters.map((letter) => letter.revision);
  const selection = isOnly
    ? ["--all"]
    : haveSameError(letters) && !view.parameters.has("letters_search")
      ? ["--error", error]
      : revisions;
  return h(
    "details",
    { key: error, open: isOnly, class: "entry" },
    h(
      "summary",
      { class: "breaks" },
      h("strong", {}, number(letters.length)),
      " × ",
      error || "no error message",
    ),
    inline(
      actionButton(
        `Redrive ${number(letters.length)} …`,
        needs,
        () => redrive(group, revisions, selection, onChange),
        "small",
      ),
      actionButton(
        `Discard ${number(letters.length)} …`,
        needs,
        () => discard(group, revisions, selection, onChange),
        "small danger",
      ),
    ),
    table(
      [
        ["letter", (letter) => number(letter.revision), "tight"],
        ["topic", (letter) => letter.topic, "breaks"],
        ["key", (letter) => truncate(letter.key, 40), "breaks"],
        ["died", (letter) => formatTime(letter.wall_ms), "tight wide"],
      ],
      page.rows,
      { key: keyOf, href: link, label: `Dead letters: ${error}` },
    ),
    list.pageLinks(page),
  );
}

/** Confirm, then redrive dead letters. */
export function redrive(group, revisions, selection, onChange) {
  openActionDialog({
    title: `Redrive ${count(revisions.length, "dead letter")}`,
    label: "Redrive",
    description: `${group} gets ${revisions.length === 1 ? "this event" : "these events"} again. Events that fail again return to this list.`,
    fields: [
      {
        name: "force",
        label: "Also send superseded key changes",
        kind: "checkbox",
        value: false,
        hint: "They undo newer changes of their keys.",
      },
    ],
    command: ({ force }) =>
      command("dlq", "redrive", group, ...selection, ...(force ? ["--force"] : [])),
    run: async ({ force }) => {
      let done = 0;
      let superseded = 0;
      await inBatches(revisions, async (batch) => {
        const results = await request("POST", path`/groups/${group}/redrive`, {
          body: { revisions: batch, force },
        });
        const left = results.filter((result) => result.superseded).length;
        superseded += left;
        done += results.length - left;
        return results.map((members) => members.revision);
      });
      onChange();
      const missed = revisions.length - done - superseded;
      const left = superseded ? `; ${number(superseded)} left: their keys have newer changes` : "";
      return `${number(done)} redriven${left}${missed ? `; ${number(missed)} not: they or their events are gone` : ""}.`;
    },
  });
}

/** Confirm, then delete dead letters. */
export function discard(group, revisions, selection, onChange) {
  openActionDialog({
    title: `Discard ${count(revisions.length, "dead letter")}`,
    label: "Discard",
    danger: true,
    description: `No consumer will handle ${revisions.length === 1 ? "this event" : "these events"} for ${group}. This cannot be undone; the log keeps the events themselves.`,
    command: () => command("dlq", "purge", group, ...selection),
    run: async () => {
      let done = 0;
      await inBatches(revisions, async (batch) => {
        done += (
          await request("POST", path`/groups/${group}/discard`, { body: { revisions: batch } })
        ).discarded;
        return batch;
      });
      onChange();
      return `${number(done)} discarded.`;
    },
  });
}

/** Send letters in batches. A request may process only some, so the rest are sent again. */
async function inBatches(revisions, send) {
  let remaining = revisions;
  while (remaining.length) {
    const batch = remaining.slice(0, BATCH_SIZE);
    const done = new Set(await send(batch));
    remaining = done.size
      ? remaining.filter((revision) => !done.has(revision))
      : remaining.slice(BATCH_SIZE);
  }
}

const haveSameError = (letters) =>
  letters.every((letter) => letter.error === letters[0].error) && !letters[0].error.includes("\n");
