// The handlers screen: lag, recent failures, and enabling or disabling.

import { act } from "../actions.js";
import { Problem, ask, get, path, permitted } from "../api.js";
import { attemptTable } from "../attempts.js";
import { h } from "../dom.js";
import { commandLine, detailHead, empty, facts, failed, state, table } from "../components.js";
import { replay, replayList } from "../replays.js";
import { command, count, number } from "../text.js";

const EVERY_MS = 3_000;
const ATTEMPTS = 50;

export function handlers(view) {
  const now = { handlers: null, history: null, groups: [], replays: [], problem: null };

  const find = async (asked, found, options) => {
    const name = asked.get("handler");
    found.handlers = await get("/handlers", {}, options);
    if (!name) return;
    const history = get(path`/handlers/${name}/history`, { limit: ATTEMPTS }, options);
    [found.history, { groups: found.groups }, found.replays] = await Promise.all([
      permitted(history),
      get(path`/handlers/${name}`, {}, options),
      get("/replays", {}, options),
    ]);
  };

  const draw = () => {
    const handler = now.handlers?.find((each) => each.handler === view.parameters.get("handler"));
    view.show(
      h(
        "div",
        { class: "title" },
        h("h1", {}, "Handlers"),
        h("span", { class: "room" }),
        commandLine(command("hook", "list")),
      ),
      now.problem && failed(now.problem),
      now.handlers === null
        ? !now.problem && h("p", { class: "quiet" }, "Loading …")
        : h(
            "div",
            { class: `split ${handler ? "open" : ""}` },
            h("section", { class: "card" }, list(view, now.handlers, handler?.handler)),
            handler && detail(view, handler, now, again),
          ),
    );
  };

  const again = view.look(EVERY_MS, now, find, draw);
  view.moves(() => {
    now.history = null;
    draw();
    again();
  });
  draw();
}

function list(view, found, chosen) {
  if (!found.length) {
    return empty(
      "No handlers yet. A handler is a function or a command that runs for each matching event.",
      commandLine(command("dev", "--hooks", "hooks.toml")),
    );
  }
  return table(
    [
      ["handler", (each) => each.handler, "breaks"],
      ["pattern", (each) => each.pattern, "mono breaks wide spare"],
      ["state", (each) => state(each.problem ? "problem" : each.state), "tight"],
      ["lag", (each) => number(each.lag), "number"],
      ["done", (each) => number(each.completed), "number wide"],
      [
        "dead letters",
        (each) => (each.dead_letters_held ? state(number(each.dead_letters_held), "bad") : "0"),
        "number",
      ],
    ],
    found,
    {
      key: (each) => each.handler,
      chosen,
      opens: (each) => view.link({ handler: each.handler }),
      label: "Handlers",
    },
  );
}

function detail(view, handler, { history, groups, replays }, changed) {
  const { handler: name } = handler;
  const words = (from, to) => ["hook", "replay", name, `${from}..${to}`];
  const last = history?.attempts?.find((each) => each.error);
  const group = handler.queue ? `job.${handler.queue}` : `hook.${name}`;
  const letters = `#/groups?${new URLSearchParams({ group })}`;
  return h(
    "section",
    { class: "card detail", key: name, "aria-label": `Handler ${name}` },
    detailHead(name, view.link({ handler: null })),
    handler.problem && h("p", { class: "problem" }, handler.problem),
    facts([
      ["state", [state(handler.state), handler.disabled_reason && ` ${handler.disabled_reason}`]],
      ["pattern", h("code", {}, handler.pattern)],
      ["condition", handler.filter && h("code", {}, handler.filter)],
      ["type", handler.type],
      ["nodes", handler.node_names.join(", ")],
      ["lag", count(handler.lag, handler.queue ? "job" : "event")],
      [handler.queue ? `done in ${handler.queue}` : "done", number(handler.completed)],
      [
        "dead letters",
        handler.dead_letters_held > 0 &&
          h("a", { href: letters }, number(handler.dead_letters_held)),
      ],
    ]),
    last && [h("h3", {}, "Last error"), h("p", { class: "problem" }, last.error)],
    h(
      "div",
      { class: "row" },
      handler.enabled
        ? h("button", { onclick: () => disable(name, changed) }, "Disable …")
        : h("button", { class: "main", onclick: () => enable(name, changed) }, "Enable …"),
      groups.length > 0 &&
        !handler.queue &&
        h(
          "button",
          { onclick: () => replay({ name, groups, pattern: handler.pattern, words }, changed) },
          "Replay …",
        ),
    ),
    replayList(replays, groups, changed),
    h("h3", {}, "Recent attempts"),
    attemptsOf(history),
    commandLine(command("hook", "info", name)),
    commandLine(command("hook", "history", name)),
  );
}

function attemptsOf(history) {
  if (history === null) return h("p", { class: "quiet" }, "Querying the nodes …");
  if (history instanceof Problem) return failed(history);
  const silent = history.nodes_asked - history.nodes_answered;
  return [
    history.attempts.length
      ? attemptTable(history.attempts)
      : h("p", { class: "quiet" }, "No recent attempts. Nodes keep them only until they restart."),
    silent > 0 &&
      h(
        "p",
        { class: "quiet" },
        `${silent} of ${history.nodes_asked} nodes did not respond, so their attempts are missing.`,
      ),
  ];
}

function enable(name, changed) {
  act({
    title: `Enable ${name}`,
    label: "Enable",
    about: "The handler continues from its current position on every node.",
    command: () => command("hook", "enable", name),
    run: async () => {
      await ask("POST", path`/handlers/${name}/enable`);
      changed();
      return `${name} is enabled.`;
    },
  });
}

function disable(name, changed) {
  act({
    title: `Disable ${name}`,
    label: "Disable",
    danger: true,
    about:
      "No node starts new attempts of this handler. Its events wait in the log until it is enabled.",
    fields: [
      {
        name: "reason",
        label: "Reason",
        hint: "The reason is shown with the handler. Optional.",
      },
    ],
    command: ({ reason }) =>
      command("hook", "disable", name, ...(reason ? ["--reason", reason] : [])),
    run: async ({ reason }) => {
      await ask("POST", path`/handlers/${name}/disable`, { body: reason ? { reason } : {} });
      changed();
      return `${name} is disabled.`;
    },
  });
}
