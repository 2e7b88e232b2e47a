// Components that several screens share.

import { h } from "./dom.js";
import { inline, remark, spacer, titleBar } from "./layout.js";
import { notify } from "./notices.js";
import { firstMissing, principal } from "./identity.js";
import { formatTime } from "./text.js";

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
export function badge(label, tone) {
  const color = tone ?? Object.keys(TONES).find((item) => TONES[item].includes(label)) ?? "";
  return h("span", { class: `pill ${color}` }, String(label).replaceAll("_", " "));
}

/** A button that is disabled, and says why, unless all `needs` are granted. */
export function actionButton(label, needs, onclick, kind) {
  const missing = firstMissing(needs);
  const title = missing && `${principal()} lacks the grant ${missing}.`;
  return h("button", { class: kind, disabled: Boolean(missing), title, onclick }, label);
}

/** A screen with a list, which is null while it loads, and the details of the selected row. */
export function screenLayout({ title, action, problem, list, detail }) {
  return [
    titleBar(h("h1", {}, title), spacer(), action),
    problem && errorAlert(problem),
    list
      ? h("div", { key: "list", class: `split ${detail ? "open" : ""}` }, list, detail || null)
      : !problem && remark("Loading …"),
  ];
}

/** Links that set the URL parameter `name` to one of `values`, and apply `changes`. */
export function tabs(view, name, values, changes) {
  return h(
    "div",
    { class: "tabs" },
    [null, ...values].map((value) =>
      h(
        "a",
        {
          href: view.link({ ...changes, [name]: value }),
          "aria-current": view.parameters.get(name) === value && "true",
        },
        value ?? "all",
      ),
    ),
  );
}

/**
 * A form with one text field, which sets the URL parameter `name` and applies `changes`.
 * `state.draft` is its input.
 */
export function parameterForm(view, state, { name, value, label, placeholder, changes }, ...buttons) {
  const onsubmit = (event) => {
    event.preventDefault();
    view.navigate({ ...changes, [name]: state.draft ?? value });
  };
  return h(
    "form",
    { class: "row", role: "search", onsubmit },
    h("input", {
      "aria-label": label,
      class: "mono",
      placeholder,
      value: state.draft ?? value ?? "",
      oninput: (event) => {
        state.draft = event.target.value;
      },
      spellcheck: "false",
    }),
    buttons,
  );
}

/** The command that is equivalent to the current view or action. */
export const commandLine = (text) => copyable(text, "");

/** Text with a copy button. `kind` is "secret" or "diagram" if the text is not a command. */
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
    notify("Copied.");
  } catch {
    notify("The browser blocked copying. Select the text and copy it manually.", "bad");
  }
}

/**
 * A table. A column is [title, cell(row), class]. The first cell links to `href(row)`. Immutable
 * rows are rendered once if `cache`, a WeakMap, is given.
 */
export function table(columns, rows, { key, href, selected, label, cache } = {}) {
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
            h("th", { scope: "col", class: kind?.replace(/line|clipped/, "") }, title),
          ),
        ),
      ),
      h(
        "tbody",
        {},
        rows.map((row) => cachedRow(columns, row, { key, href, selected, cache })),
      ),
    ),
  );
}

function cachedRow(columns, row, { key, href, selected, cache }) {
  const isSelected = selected !== undefined && key(row) === selected;
  const cached = cache?.get(row);
  if (cached?.isSelected === isSelected) return cached.element;
  const url = href?.(row);
  const element = tableRow(columns, row, key?.(row), url, isSelected);
  cache?.set(row, { isSelected, element });
  return element;
}

function tableRow(columns, row, key, url, isSelected) {
  return h(
    "tr",
    {
      key,
      class: url && `clickable ${isSelected ? "selected" : ""}`,
      onclick:
        url &&
        ((event) =>
          event.target.closest("a, button, input") ||
          getSelection().toString() ||
          (location.hash = url)),
    },
    columns.map(([, cell, kind], index) =>
      h(
        "td",
        { class: kind },
        url && index === 0
          ? h("a", { href: url, "aria-current": isSelected && "true" }, cell(row))
          : cell(row),
      ),
    ),
  );
}

/** A list of names and values. Entries without a value are omitted. */
export function definitionList(pairs) {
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
export function emptyState(text, ...children) {
  return h("div", { class: "empty" }, h("p", {}, text), children);
}

/** An error in place of content. */
export function errorAlert(problem) {
  return h("p", { class: "problem", role: "alert" }, problem.message);
}

/** The error of an attempt, which may be a traceback. */
export const errorText = (text) => h("pre", { class: "problem", tabindex: 0 }, text);

/** The message for a missing grant. */
export function missingGrant(grants) {
  return h("p", { class: "problem" }, `${principal()} lacks the grant ${grants.join(" or ")}.`);
}

/** The header of a detail panel, with a link that closes it. */
export function detailHeader(title, close) {
  return inline(
    h("h2", { class: "breaks" }, title),
    spacer(),
    h("a", { class: "button close", href: close, "aria-label": "Close the details" }, "Close"),
  );
}

/** Failed attempts, each with its error and output. */
export const failedAttempts = (failures) =>
  failures.map((item) =>
    h(
      "div",
      { key: `attempt ${item.number}`, class: "entry" },
      h("h3", {}, `Attempt ${item.number} failed, ${formatTime(item.ended_ms)}`),
      errorText(item.error),
      item.log && h("pre", { tabindex: 0 }, item.log),
    ),
  );
