// Dead letters grouped by error, and the actions on them.

import { act } from "./actions.js";
import { ask, path } from "./api.js";
import { h } from "./dom.js";
import { table } from "./components.js";
import { command, count, moment, number, short } from "./text.js";

const PER_REQUEST = 100;
const SHOWN = 50;

/** Group letters whose errors differ only in numbers, largest first: [{error, letters}]. */
export function byError(letters) {
  const groups = Map.groupBy(letters, (letter) =>
    letter.error.split("\n")[0].replace(/[0-9a-f]*[0-9][0-9a-f]*/g, "0"),
  );
  return [...groups.values()]
    .map((each) => ({ error: each.at(-1).error.split("\n")[0], letters: each }))
    .sort((one, other) => other.letters.length - one.letters.length);
}

/** Render the letters of one error, with bulk actions. `link(letter)` is a letter's URL. */
export function letterGroup(group, { error, letters }, { link, changed, isOnly }) {
  const revisions = letters.map((letter) => letter.revision);
  const which = isOnly ? ["--all"] : same(letters) ? ["--error", error] : revisions.slice(0, SHOWN);
  return h(
    "details",
    { key: error, open: isOnly, class: "letters" },
    h(
      "summary",
      { class: "breaks" },
      h("strong", {}, number(letters.length)),
      " × ",
      error || "no error message",
    ),
    h(
      "div",
      { class: "row" },
      h(
        "button",
        { class: "small", onclick: () => redrive(group, revisions, which, changed) },
        `Redrive ${number(letters.length)} …`,
      ),
      h(
        "button",
        { class: "small danger", onclick: () => discard(group, revisions, which, changed) },
        `Discard ${number(letters.length)} …`,
      ),
    ),
    table(
      [
        ["letter", (letter) => number(letter.revision), "tight"],
        ["topic", (letter) => letter.topic, "breaks"],
        ["key", (letter) => short(letter.key, 40), "breaks"],
        ["died", (letter) => moment(letter.wall_ms), "tight wide"],
      ],
      letters.slice(0, SHOWN),
      { key: (letter) => letter.revision, opens: link, label: `Dead letters: ${error}` },
    ),
    letters.length > SHOWN &&
      h("p", { class: "quiet" }, `and ${number(letters.length - SHOWN)} more`),
  );
}

/** Confirm, then redrive dead letters. */
export function redrive(group, revisions, which, changed) {
  act({
    title: `Redrive ${count(revisions.length, "dead letter")}`,
    label: "Redrive",
    about: `${group} gets ${revisions.length === 1 ? "this event" : "these events"} again. Events that fail again return to this list.`,
    command: () => command("dlq", "redrive", group, ...which),
    run: async () => {
      let done = 0;
      await inParts(revisions, async (part) => {
        const answers = await ask("POST", path`/groups/${group}/redrive`, {
          body: { revisions: part },
        });
        done += answers.length;
        return answers.map((each) => each.revision);
      });
      changed();
      const missed = revisions.length - done;
      return `${number(done)} redriven${missed ? `; ${number(missed)} not: they or their events are gone` : ""}.`;
    },
  });
}

/** Confirm, then delete dead letters. */
export function discard(group, revisions, which, changed) {
  act({
    title: `Discard ${count(revisions.length, "dead letter")}`,
    label: "Discard",
    danger: true,
    about: `No consumer will handle ${revisions.length === 1 ? "this event" : "these events"} for ${group}. This cannot be undone; the log keeps the events themselves.`,
    command: () => command("dlq", "purge", group, ...which),
    run: async () => {
      let done = 0;
      await inParts(revisions, async (part) => {
        done += (await ask("POST", path`/groups/${group}/discard`, { body: { revisions: part } }))
          .discarded;
        return part;
      });
      changed();
      return `${number(done)} discarded.`;
    },
  });
}

/** Send letters in batches. A request may process only some, so the rest are sent again. */
async function inParts(revisions, send) {
  let left = revisions;
  while (left.length) {
    const part = left.slice(0, PER_REQUEST);
    const done = new Set(await send(part));
    left = done.size ? left.filter((revision) => !done.has(revision)) : left.slice(PER_REQUEST);
  }
}

const same = (letters) =>
  letters.every((letter) => letter.error === letters[0].error) && !letters[0].error.includes("\n");
