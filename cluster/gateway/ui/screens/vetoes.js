// The veto rules screen: what each rule checks, and what it has objected to.

import { openActionDialog } from "../actions.js";
import { get, path, request } from "../api.js";
import {
  actionButton,
  badge,
  commandLine,
  definitionList,
  detailHeader,
  emptyState,
  errorText,
  screenLayout,
  table,
} from "../components.js";
import { h } from "../dom.js";
import { card, detailCard, inline } from "../layout.js";
import { PagedList } from "../lists.js";
import { ago, command, formatTime, number } from "../text.js";

const POLL_MS = 3_000;
const NEEDS = ["vetoes.write"];
const OPERATIONS = ["put", "delete", "publish", "respond", "job", "member"];
const CHECK_KEYS = { condition: "require", schema: "schema", subscriber: "ask" };
const SCOPE_KEYS = ["keys", "topics", "queues"];
const TEXT_KEYS = [...SCOPE_KEYS, "reason", "mode", "on_failure"];

export function vetoes(view) {
  const list = new PagedList(view, "rules", (rule) => rule.name);
  const state = { rules: null, problem: null };

  const load = async (parameters, update, options) => {
    update.rules = await get("/vetoes", {}, options);
  };

  const draw = () => {
    const { rules } = state;
    const rule = rules?.find((item) => item.name === view.parameters.get("rule"));
    const textsOf = (item) => [item.name, scopeOf(item), checkOf(item)];
    view.show(
      screenLayout({
        title: "Veto rules",
        action: actionButton(
          "New rule …",
          NEEDS,
          () => setRule(view, rules ?? [], refresh),
          "main",
        ),
        problem: state.problem,
        list:
          rules &&
          card(
            list.render(list.slice(rules, textsOf), {
              hint: "Name, scope or check",
              table: (rows) => ruleTable(view, rows, rule?.name),
              empty: emptyState("No veto rules yet. A rule rejects writes that fail its check."),
            }),
            commandLine(command("veto", "list")),
          ),
        detail: rule && detail(view, rule, refresh),
      }),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(draw);
  draw();
}

const scopeOf = (rule) =>
  [rule.operations.join(", "), ...SCOPE_KEYS.map((key) => rule[key])].filter(Boolean).join(" ");

/** The condition, schema or topic of a rule. It is empty if the rule runs code. */
const checkOf = ({ require, schema, ask }) =>
  require ?? ask ?? (schema === null ? "" : JSON.stringify(schema, null, 2));

const stateBadge = ({ enabled, mode }) =>
  enabled ? badge(mode, mode === "enforce" ? "good" : "") : badge("disabled");

function ruleTable(view, rows, selected) {
  return table(
    [
      ["rule", (rule) => [rule.name, h("span", { class: "subtitle" }, scopeOf(rule))], "line"],
      ["check", (rule) => rule.require ?? rule.type, "mono clipped wide secondary"],
      ["state", stateBadge, "tight"],
      ["refused", (rule) => number(rule.refused), "number"],
      ["only reported", (rule) => number(rule.passed), "number wide secondary"],
      ["last objection", (rule) => ago(rule.last?.time_ms), "tight wide secondary"],
    ],
    rows,
    {
      key: (rule) => rule.name,
      selected,
      label: "Veto rules",
      href: (rule) => view.link({ rule: rule.name }),
    },
  );
}

function detail(view, rule, onChange) {
  const { name, last } = rule;
  const files = rule.nodes.length > 0 && `the files of ${rule.nodes.join(", ")}`;
  return detailCard(
    { key: name, label: `Veto rule ${name}` },
    detailHeader(name, view.link({ rule: null })),
    rule.differing.length > 0 &&
      h(
        "p",
        { class: "problem" },
        `A different definition, from ${rule.differing.join(", ")}, is not active.`,
      ),
    definitionList([
      ["state", stateBadge(rule)],
      ["applies to", scopeOf(rule)],
      ["handlers on nodes", rule.covers_handlers ? "covered" : "exempt"],
      ["type", rule.type],
      ["message", rule.reason],
      ["on error", rule.on_failure],
      ["priority", number(rule.priority)],
      ["refused", number(rule.refused)],
      ["only reported", number(rule.passed)],
      ["defined by", [rule.by_request && "a request", files].filter(Boolean).join(" and ")],
    ]),
    checkOf(rule) !== "" && h("pre", { tabindex: 0 }, checkOf(rule)),
    inline(
      rule.by_request &&
        rule.type in CHECK_KEYS &&
        actionButton("Edit …", NEEDS, () => setRule(view, [], onChange, rule)),
      actionButton(rule.enabled ? "Disable …" : "Enable …", NEEDS, () => toggle(rule, onChange)),
      rule.by_request &&
        actionButton("Remove …", NEEDS, () => remove(view, name, onChange), "danger"),
    ),
    last && [
      h("h3", {}, `Last objection, ${formatTime(last.time_ms)}`),
      h("p", { class: "mono breaks" }, `${last.operation} ${last.about ?? ""}`),
      errorText(last.reason),
    ],
    commandLine(command("veto", "show", name)),
  );
}

function ruleFields(rule) {
  const select = (name, label, options, hint) => ({
    name,
    label,
    kind: "select",
    options,
    hint,
    value: options[0],
  });
  return [
    !rule && { name: "name", label: "Name" },
    { name: "keys", label: "Keys", hint: "A prefix. Give keys, topics or a queue." },
    { name: "topics", label: "Topics", hint: "A pattern, such as orders.>" },
    { name: "queues", label: "Queue" },
    select("type", "Type", Object.keys(CHECK_KEYS)),
    {
      name: "check",
      label: "Check",
      kind: "textarea",
      value: rule && checkOf(rule),
      hint: "A condition such as json.total > 0, a JSON Schema, or the topic of the subscribers that decide.",
    },
    select("mode", "Mode", ["enforce", "warn", "audit"], "Only enforce rejects writes."),
    ...[
      {
        name: "operations",
        label: "Operations",
        kind: "checkboxes",
        options: OPERATIONS,
        value: [],
      },
      { name: "reason", label: "Message", hint: "The error that a rejected caller gets." },
      select("on_failure", "If the check cannot be evaluated", ["refuse", "allow"]),
      { name: "covers_handlers", label: "Cover handlers on nodes", kind: "checkbox", value: false },
      { name: "priority", label: "Priority", hint: "The lowest is evaluated first.", value: 100 },
    ].map((field) => ({ ...field, isAdvanced: true })),
  ]
    .filter(Boolean)
    .map((field) => ({ ...field, value: rule?.[field.name] ?? field.value }));
}

/** Create a rule whose name is not among `existing`, or replace `rule`. */
function setRule(view, existing, onChange, rule) {
  const given = (values) => TEXT_KEYS.filter((key) => values[key]).map((key) => [key, values[key]]);
  openActionDialog({
    title: rule ? `Edit ${rule.name}` : "Create a veto rule",
    label: rule ? "Save" : "Create",
    description: "It applies immediately on every node.",
    fields: ruleFields(rule),
    command: (values) =>
      command(
        ...["veto", "set", (rule?.name ?? values.name) || "NAME"],
        ...(values.type === "condition" ? [] : [`--${CHECK_KEYS[values.type]}`]),
        values.check || "CHECK",
        ...given(values).flatMap(([key, text]) => [`--${key.replace("_", "-")}`, text]),
        ...values.operations.flatMap((operation) => ["--operation", operation]),
        ...["--priority", values.priority],
        ...(values.covers_handlers ? ["--covers-handlers"] : []),
      ),
    run: async (values) => {
      const name = rule?.name ?? values.name;
      if (existing.some((item) => item.name === name))
        throw new Error(`The rule ${name} already exists.`);
      if (!/^\d+$/.test(values.priority)) throw new Error("The priority must be a whole number.");
      const definition = {
        name,
        ...Object.fromEntries(given(values)),
        [CHECK_KEYS[values.type]]:
          values.type === "schema" ? JSON.parse(values.check) : values.check,
        operations: values.operations.length ? values.operations : undefined,
        priority: Number(values.priority),
        covers_handlers: values.covers_handlers || undefined,
        version: rule?.version,
        timeout_ms: values.type === "subscriber" ? rule?.timeout_ms : undefined,
      };
      await request("POST", "/vetoes", { body: { rule: definition } });
      view.navigate({ rule: name });
      onChange();
      return `The rule ${name} is ${rule ? "saved" : "created"}.`;
    },
  });
}

function toggle({ name, enabled }, onChange) {
  const [verb, label] = enabled ? ["disable", "Disable"] : ["enable", "Enable"];
  openActionDialog({
    title: `${label} ${name}`,
    label,
    danger: enabled,
    description: enabled ? "It checks no writes until it is enabled." : "It checks writes again.",
    command: () => command("veto", verb, name),
    run: async () => {
      await request("POST", path`/vetoes/${name}/${verb}`);
      onChange();
      return `The rule ${name} is ${verb}d.`;
    },
  });
}

function remove(view, name, onChange) {
  openActionDialog({
    title: `Remove ${name}`,
    label: "Remove",
    danger: true,
    description: "It no longer checks writes. This cannot be undone.",
    command: () => command("veto", "remove", name),
    run: async () => {
      await request("DELETE", path`/vetoes/${name}`);
      view.navigate({ rule: null });
      onChange();
      return `The rule ${name} is removed.`;
    },
  });
}
