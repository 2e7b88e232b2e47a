// The handlers screen: their list, and the page of one handler.

import { openActionDialog } from "../actions.js";
import { Problem, request, get, getIfExists, path, catchForbidden } from "../api.js";
import { attemptTable, hasFailed } from "../attempts.js";
import { healthBadge, pauseText } from "../deliveries.js";
import { h } from "../dom.js";
import { activityTiles, keyProgress } from "../handler_activity.js";
import { card, inline, remark, spacer, titleBar } from "../layout.js";
import {
  actionButton,
  commandLine,
  emptyState,
  definitionList,
  errorAlert,
  errorText,
  badge,
  screenLayout,
  table,
} from "../components.js";
import { can, manageGroupNeed, readNeeds } from "../identity.js";
import { PagedList } from "../lists.js";
import { replay, replayList } from "../replays.js";
import { command, count, number, stuckText } from "../text.js";
import { screenUrl } from "../view.js";

const POLL_MS = 3_000;
const ATTEMPTS_MAX = 50;
const STORED_WEBHOOK_PREFIX = "ep_";

export function handlers(view) {
  const list = new PagedList(view, "handlers", (item) => item.handler);
  const state = { page: null, handler: null, history: null, replays: [], problem: null };

  const load = async (parameters, update, options) => {
    const name = parameters.get("handler");
    update.handler = name && (await getIfExists(path`/handlers/${name}`, options));
    if (!update.handler) {
      update.page = await list.fetch("/handlers", options);
      return;
    }
    const history = get(path`/handlers/${name}/history`, { limit: ATTEMPTS_MAX }, options);
    [update.history, update.replays, [update.lastDelivery]] = await Promise.all([
      catchForbidden(history),
      can("observe") ? get("/replays", {}, options) : [],
      update.handler.type === "webhook" && update.handler.registered
        ? get(path`/webhooks/${name}/deliveries`, { limit: 1 }, options)
        : [],
    ]);
  };

  const draw = () =>
    view.show(state.handler ? handlerPage(view, state, refresh) : listPage(view, list, state));

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    if (state.handler?.handler !== view.parameters.get("handler"))
      Object.assign(state, { handler: null, history: null });
    draw();
    refresh();
  });
  draw();
}

function listPage(view, list, { page, problem }) {
  const empty = emptyState(
    "No handlers yet. A handler is a function or a command that runs for each matching event.",
    commandLine(command("dev", "--hooks", "hooks.toml")),
  );
  return screenLayout({
    title: "Handlers",
    action: commandLine(command("hook", "list")),
    problem,
    list: page && card(list.render(page, { table: (rows) => handlerTable(view, rows), empty })),
  });
}

/** An enabled webhook is not green, because its state says nothing about its receiver. */
function stateBadge({ state, type, workers }) {
  if (state === "enabled" && workers?.length === 0) return badge("no worker", "bad");
  return badge(state, type === "webhook" && state === "enabled" ? "" : undefined);
}

function listBadges(handler) {
  const state = handler.problem ? badge("problem") : stateBadge(handler);
  const label = handler.hazards ? "hazard" : "warning";
  return warningsOf(handler).length ? inline(state, badge(label, "warning")) : state;
}

function warningsOf(handler) {
  const { warnings = [], hazards = [], long_waits = [], resync_warning, stuck, stuck_timers } = handler;
  return [
    handler.enabled && handler.pause && pauseText(handler.pause),
    ...warnings,
    ...hazards.map((each) => `Hazard ${each.kind} in ${each.function}: ${each.message}`),
    ...long_waits.map((each) => each.message),
    resync_warning,
    ...(stuck ?? []).map(stuckText),
    !stuck && stuck_timers && `Timers that cannot run: ${number(stuck_timers)}`,
  ].filter(Boolean);
}

function handlerTable(view, rows) {
  return table(
    [
      ["handler", (item) => item.handler, "breaks"],
      ["pattern", (item) => item.pattern, "mono breaks wide"],
      ["state", listBadges, "tight"],
      ["lag", (item) => number(item.lag), "number"],
      ["done", (item) => number(item.completed), "number wide"],
      [
        "dead letters",
        (item) => (item.dead_letters_held ? badge(number(item.dead_letters_held), "bad") : "0"),
        "number",
      ],
    ],
    rows,
    {
      key: (item) => item.handler,
      href: (item) => view.link({ handler: item.handler }),
      label: "Handlers",
    },
  );
}

function handlerPage(view, state, onChange) {
  const { handler, history, problem } = state;
  const name = handler.handler;
  return [
    titleBar(
      h("h1", { class: "breaks" }, name),
      spacer(),
      h("a", { class: "button", href: screenUrl("map", { search: name }) }, "Show on the map"),
      h("a", { class: "button close", href: view.link({ handler: null }) }, "All handlers"),
    ),
    problem && errorAlert(problem),
    handler.problem && h("p", { class: "problem" }, handler.problem),
    warningsOf(handler).map((warning) => h("p", { class: "caution" }, warning)),
    history?.activity && activityTiles(history),
    h("div", { key: "summary", class: "side-by-side" }, summary(state, onChange), keyProgress(handler)),
    h(
      "section",
      { key: "attempts", class: "card" },
      titleBar(h("h2", {}, "Recent attempts"), spacer(), commandLine(command("hook", "history", name))),
      attemptHistory(history),
    ),
  ];
}

function summary({ handler, history, replays, lastDelivery }, onChange) {
  const { handler: name, groups, enabled } = handler;
  const webhookUrl = screenUrl("webhooks", { webhook: name });
  const commandWords = (from, to) => ["hook", "replay", name, `${from}..${to}`];
  const lastFailure = history?.attempts?.find(hasFailed);
  const group = handler.queue ? `job.${handler.queue}` : `hook.${name}`;
  const lettersGroup = handler.letters?.[0]?.group ?? group;
  const lettersUrl = screenUrl("groups", { group: lettersGroup });
  const needs = [handler.owner ? manageGroupNeed(group) : "handlers"];
  return card(
    definitionList([
      ["state", [stateBadge(handler), handler.disabled_reason && ` ${handler.disabled_reason}`]],
      [
        "receiver",
        handler.type === "webhook" && [
          healthBadge({ enabled: true, last: lastDelivery }),
          name.startsWith(STORED_WEBHOOK_PREFIX) && [
            " ",
            h("a", { href: webhookUrl }, "Deliveries"),
          ],
        ],
      ],
      ["pattern", !handler.functions && h("code", {}, handler.pattern)],
      [
        "functions",
        handler.functions?.map((item) => h("p", {}, `${item.function} on `, h("code", {}, item.pattern))),
      ],
      ["condition", handler.filter && h("code", {}, handler.filter)],
      ["type", handler.type],
      ["runs as jobs in", handler.job_queue],
      ["owner", handler.owner],
      ["workers", handler.workers && (handler.workers.join(", ") || "none, so its events wait")],
      ["key prefixes", handler.key_prefixes?.length > 0 && handler.key_prefixes.join(", ")],
      ["nodes", handler.node_names.join(", ")],
      ["lag", count(handler.lag, handler.queue ? "job" : "event")],
      [handler.queue ? `done in ${handler.queue}` : "done", number(handler.completed)],
      [
        "dead letters",
        handler.dead_letters_held > 0 &&
          h("a", { href: lettersUrl }, number(handler.dead_letters_held)),
      ],
    ]),
    lastFailure && [h("h3", {}, "Last error"), errorText(lastFailure.error)],
    inline(
      enabled
        ? actionButton("Disable …", needs, () => disable(name, onChange))
        : actionButton("Enable …", needs, () => enable(name, onChange), "main"),
      groups.length > 0 &&
        !handler.queue &&
        !handler.key_progress &&
        actionButton("Replay …", ["handlers", ...readNeeds(handler.pattern)], () =>
          replay({ name, groups, pattern: handler.pattern, commandWords }, onChange),
        ),
    ),
    replayList(replays, groups, onChange),
    commandLine(command("hook", "info", name)),
  );
}

function attemptHistory(history) {
  if (history === null) return remark("Querying the nodes …");
  if (history instanceof Problem) return errorAlert(history);
  const unresponsive = history.nodes_asked - history.nodes_answered;
  return [
    history.attempts.length
      ? attemptTable(history.attempts)
      : remark("No recent attempts. Nodes keep them only until they restart."),
    history.attempts.length === ATTEMPTS_MAX &&
      remark(`Only the newest ${ATTEMPTS_MAX} attempts are shown.`),
    unresponsive > 0 &&
      remark(
        `${unresponsive} of ${history.nodes_asked} nodes did not respond, so their attempts are missing.`,
      ),
  ];
}

function enable(name, onChange) {
  openActionDialog({
    title: `Enable ${name}`,
    label: "Enable",
    description: "The handler continues from its current position on every node.",
    command: () => command("hook", "enable", name),
    run: async () => {
      await request("POST", path`/handlers/${name}/enable`);
      onChange();
      return `${name} is enabled.`;
    },
  });
}

function disable(name, onChange) {
  openActionDialog({
    title: `Disable ${name}`,
    label: "Disable",
    danger: true,
    description:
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
      await request("POST", path`/handlers/${name}/disable`, { body: reason ? { reason } : {} });
      onChange();
      return `${name} is disabled.`;
    },
  });
}
