// Confirmation dialogs. Every change to the cluster goes through one: it previews the change, shows
// the equivalent command, and reports the result.

import { h, render } from "./dom.js";
import { inline } from "./layout.js";
import { notify } from "./notices.js";
import { commandLine, copyable } from "./components.js";

const DEBOUNCE_MS = 300;

/**
 * Open a dialog for an action.
 * title, label: the dialog's title and the text of its button.
 * description: what will happen. danger: it cannot be undone.
 * fields: [{name, label, value, kind, options, hint, isAdvanced}], where kind is "textarea",
 * "select", "checkbox", "checkboxes" or the type of an input.
 * preview(values): describes the effect. command(values): returns the command line.
 * run(values): performs it, and returns a message, or a final page {title, description, warning,
 * content, secret}. A secret is shown only once.
 */
export function openActionDialog({
  title,
  label,
  description,
  danger,
  fields = [],
  preview,
  command,
  run,
}) {
  const dialog = document.createElement("dialog");
  const values = Object.fromEntries(fields.map(({ name, value }) => [name, value ?? ""]));
  const state = { isBusy: false, problem: null, preview: null, result: null };
  let previewTimer; // debounce of the preview

  const onChange = () => {
    clearTimeout(previewTimer);
    if (preview) previewTimer = setTimeout(loadPreview, DEBOUNCE_MS);
    draw();
  };

  const loadPreview = async () => {
    const requested = JSON.stringify(values);
    const text = await preview(values).catch((problem) => problem.message);
    if (requested !== JSON.stringify(values)) return;
    state.preview = text;
    draw();
  };

  const submit = async (event) => {
    event.preventDefault();
    if (state.isBusy) return;
    Object.assign(state, { isBusy: true, problem: null });
    draw();
    try {
      const result = await run(values);
      if (typeof result === "string") {
        notify(result, "good");
        dialog.close();
        return;
      }
      state.result = result;
      dialog.classList.toggle("persistent", Boolean(result.secret)); // outlives a sign-out
      draw();
    } catch (problem) {
      Object.assign(state, { isBusy: false, problem });
      draw();
    }
  };

  const draw = () =>
    render(dialog, state.result ? resultForm(state.result, () => dialog.close()) : form());

  const form = () =>
    h(
      "form",
      { onsubmit: submit, "aria-label": title },
      h("h2", { class: "breaks" }, title),
      description && h("div", { class: "breaks" }, description),
      fieldList(fields, values, onChange),
      preview && h("p", { role: "status", class: "breaks" }, state.preview ?? "Loading preview …"),
      command && commandLine(command(values)),
      state.problem && h("p", { class: "problem", role: "alert" }, errorMessage(state.problem)),
      h(
        "div",
        { class: "row end" },
        h(
          "button",
          { type: "button", onclick: () => dialog.close(), autofocus: danger && !fields.length },
          "Cancel",
        ),
        h(
          "button",
          {
            type: "submit",
            class: `main ${danger ? "danger" : ""}`,
            disabled: state.isBusy,
            autofocus: !danger && !fields.length,
          },
          state.isBusy ? "Working …" : label,
        ),
      ),
    );

  draw();
  if (preview) loadPreview();
  dialog.oncancel = (event) => state.result?.secret && event.preventDefault(); // Escape would lose the secret
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
}

function resultForm({ title, description, warning, content, secret }, close) {
  return h(
    "form",
    { key: "result", method: "dialog", "aria-label": title },
    h("h2", { class: "breaks" }, title),
    description && h("p", { role: "status", class: "breaks" }, description),
    content,
    secret && copyable(secret, "secret"),
    warning && h("p", { class: "problem" }, warning),
    h(
      "div",
      { class: "row end" },
      h(
        "button",
        { type: "button", class: "main", onclick: close },
        secret ? "I have saved it" : "Close",
      ),
    ),
  );
}

function fieldList(fields, values, onChange) {
  const inputs = (isAdvanced) =>
    fields
      .filter((field) => Boolean(field.isAdvanced) === isAdvanced)
      .map((field) => input(field, values, onChange));
  const advanced = inputs(true);
  return [
    inputs(false),
    advanced.length > 0 && h("details", {}, h("summary", {}, "More options"), advanced),
  ];
}

function errorMessage(problem) {
  return problem.isUnknown
    ? `${problem.message} It may have happened anyway. Check before you retry.`
    : problem.message;
}

const checkbox = (label, checked, onchange) =>
  h("label", { key: label }, h("input", { type: "checkbox", checked, onchange }), label);

function checkboxGroup({ name, label, options }, values, onChange) {
  const onInput = (option) => (event) => {
    const others = values[name].filter((item) => item !== option);
    values[name] = event.target.checked ? [...others, option] : others;
    onChange();
  };
  return h(
    "fieldset",
    {},
    h("legend", {}, label),
    inline(options.map((item) => checkbox(item, values[name].includes(item), onInput(item)))),
  );
}

function input(field, values, onChange) {
  const { name, label, kind = "text", options, hint } = field;
  if (kind === "checkboxes") return checkboxGroup(field, values, onChange);
  const onInput = (event) => {
    const field = event.target;
    values[name] = kind === "checkbox" ? field.checked : field.value;
    onChange();
  };
  if (kind === "checkbox") return inline(checkbox(label, values[name], onInput));
  return h(
    "label",
    {},
    h("span", {}, label),
    kind === "textarea"
      ? h("textarea", { value: values[name], oninput: onInput, spellcheck: "false" })
      : kind === "select"
        ? h(
            "select",
            { value: values[name], onchange: onInput },
            options.map((item) => h("option", { value: item }, item)),
          )
        : h("input", {
            type: kind,
            value: values[name],
            oninput: onInput,
            autocomplete: kind === "password" ? "new-password" : "off",
            spellcheck: "false",
          }),
    hint && h("span", {}, hint),
  );
}
