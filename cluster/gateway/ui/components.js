// What several screens show in the same way.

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

/** A state, in words and in a colour. */
export function state(word, tone) {
  const found = tone ?? Object.keys(TONES).find((each) => TONES[each].includes(word)) ?? "";
  return h("span", { class: `pill ${found}` }, String(word).replaceAll("_", " "));
}

/** The command that does the same as what stands beside it. */
export const commandLine = (text) => copyable(text, "");

/** A text with a button that copies it; `kind` is "secret" for one that is no command. */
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
 * A table. A column is [title, cell(row), class]; `opens(row)` is the address of a row's details, to
 * which its first cell is a link. Rows that never change are described once if there is a `cache`, a
 * WeakMap.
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

/** Names and values below each other. Those without a value are left out. */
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

/** What stands where there is nothing yet, and how to begin. */
export function empty(text, ...more) {
  return h("div", { class: "empty" }, h("p", {}, text), more);
}

/** Why something could not be shown. */
export function failed(problem) {
  return h("p", { class: "problem", role: "alert" }, problem.message);
}

/** What stands where somebody may not look. */
export function lacking(needs) {
  return h("p", { class: "problem" }, `${principal()} lacks the grant ${needs.join(" or ")}.`);
}

/** The head of what was chosen of a list, with the way back. */
export function detailHead(title, close) {
  return h(
    "div",
    { class: "row" },
    h("h2", { class: "breaks" }, title),
    h("span", { class: "room" }),
    h("a", { class: "button", href: close, "aria-label": "Close the details" }, "Close"),
  );
}

/** Attempts that failed, each with its error and what it wrote. */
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
