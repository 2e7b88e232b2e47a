// Components that several screens share.

import { h } from "./dom.js";
import { notice } from "./notices.js";
import { principal } from "./identity.js";
import { moment } from "./text.js";

const TONES = {
  good: [
    "ok",
    "enabled",
    "running",
    "completed",
    "leader",
    "active",
    "done",
    "follower",
    "on",
    "valid",
  ],
  warning: [
    "warning",
    "paused",
    "held",
    "disabled",
    "later",
    "scheduled",
    "learner",
    "removed",
    "candidate",
    "expired",
  ],
  bad: [
    "problem",
    "dead",
    "error",
    "timeout",
    "crash",
    "unreachable",
    "effects_refused",
    "revoked",
  ],
};

/** A state as a coloured label. */
export function state(word, tone) {
  const found = tone ?? Object.keys(TONES).find((each) => TONES[each].includes(word)) ?? "";
  return h("span", { class: `pill ${found}` }, String(word).replaceAll("_", " "));
}

/** The command that is equivalent to the current view or action. */
export const commandLine = (text) => copyable(text, "");

/** Text with a copy button. `kind` is "secret" if the text is not a command. */
export function copyable(text, kind) {
  return h(
    "div",
    { class: `command ${kind}` },
    h("code", {}, text),
    h(
      "button",
      {
        type: "button",
        class: "plain small",
        "aria-label": kind ? `Copy the ${kind}` : `Copy: ${text}`,
        onclick: () => copy(text),
      },
      "Copy",
    ),
  );
}

async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    notice("Copied.");
  } catch {
    notice("The browser blocked copying. Select the text and copy it manually.", "bad");
  }
}

/**
 * A table. A column is [title, cell(row), class]. The first cell links to `opens(row)`. Immutable
 * rows are rendered once if `cache`, a WeakMap, is given.
 */
export function table(columns, rows, { key, opens, chosen, label, cache } = {}) {
  return h(
    "div",
    { class: "scroll" },
    h(
      "table",
      { "aria-label": label },
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          columns.map(([title, , kind]) =>
            h("th", { scope: "col", class: kind?.replace("line", "") }, title),
          ),
        ),
      ),
      h(
        "tbody",
        {},
        rows.map((row) => line(columns, row, { key, opens, chosen, cache })),
      ),
    ),
  );
}

function line(columns, row, { key, opens, chosen, cache }) {
  const isChosen = chosen !== undefined && key(row) === chosen;
  const known = cache?.get(row);
  if (known?.isChosen === isChosen) return known.line;
  const where = opens?.(row);
  const line = describe(columns, row, key?.(row), where, isChosen);
  cache?.set(row, { isChosen, line });
  return line;
}

function describe(columns, row, key, where, isChosen) {
  return h(
    "tr",
    {
      key,
      class: where && `opens ${isChosen ? "chosen" : ""}`,
      onclick:
        where &&
        ((event) =>
          event.target.closest("a, button, input") ||
          getSelection().toString() ||
          (location.hash = where)),
    },
    columns.map(([, cell, kind], place) =>
      h(
        "td",
        { class: kind },
        where && place === 0
          ? h("a", { href: where, "aria-current": isChosen && "true" }, cell(row))
          : cell(row),
      ),
    ),
  );
}

/** A list of names and values. Entries without a value are omitted. */
export function facts(pairs) {
  return h(
    "dl",
    { class: "facts" },
    pairs
      .filter(
        ([, value]) => value !== null && value !== undefined && value !== "" && value !== false,
      )
      .flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]),
  );
}

/** The empty state, with a hint on how to start. */
export function empty(text, ...more) {
  return h("div", { class: "empty" }, h("p", {}, text), more);
}

/** An error in place of content. */
export function failed(problem) {
  return h("p", { class: "problem", role: "alert" }, problem.message);
}

/** The message for a missing grant. */
export function lacking(needs) {
  return h("p", { class: "problem" }, `${principal()} lacks the grant ${needs.join(" or ")}.`);
}

/** The header of a detail panel, with a link that closes it. */
export function detailHead(title, close) {
  return h(
    "div",
    { class: "row" },
    h("h2", { class: "breaks" }, title),
    h("span", { class: "room" }),
    h("a", { class: "button", href: close, "aria-label": "Close the details" }, "Close"),
  );
}

/** Failed attempts, each with its error and output. */
export const attempts = (failures) =>
  failures.map((each) =>
    h(
      "div",
      { key: `attempt ${each.number}`, class: "letters" },
      h("h3", {}, `Attempt ${each.number} failed, ${moment(each.ended_ms)}`),
      h("p", { class: "problem" }, each.error),
      each.log && h("pre", { tabindex: 0 }, each.log),
    ),
  );
