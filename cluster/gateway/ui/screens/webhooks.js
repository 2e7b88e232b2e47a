// The webhooks screen: endpoints, their health and their deliveries. With an owner's token it is
// that customer's portal.

import { getIfExists, path } from "../api.js";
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
  tabs,
} from "../components.js";
import {
  deliveryTable,
  exchange,
  failureCount,
  fetchDelivery,
  hasSucceeded,
  healthBadge,
  healthOf,
  nextRetry,
} from "../deliveries.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark } from "../layout.js";
import { isPortal } from "../identity.js";
import { PagedList } from "../lists.js";
import { ago, command, count, duration, formatTime, number } from "../text.js";
import * as actions from "../webhook_actions.js";

const POLL_MS = 3_000;
const DELIVERIES_PER_REQUEST = 100;

export function webhooks(view) {
  const list = new PagedList(view, "webhooks", (item) => item.webhook);
  const history = new PagedList(view, "deliveries", (item) => item.number, "deliveries_");
  const state = { page: null, webhook: null, deliveries: null, delivery: null, problem: null };

  const load = async (parameters, update, options) => {
    const [name, wanted] = [parameters.get("webhook"), Number(parameters.get("delivery"))];
    [update.page, update.webhook] = await Promise.all([
      list.fetch("/webhooks", options),
      name && getIfExists(path`/webhooks/${name}`, options),
    ]);
    if (!update.webhook) return;
    if (!wanted) update.deliveries = await fetchHistory(history, name, parameters, options);
    else if (!state.delivery) {
      const answer = actions.contentNeeds(update.webhook);
      const request = [...answer, ...actions.requestNeeds(update.webhook)];
      update.delivery = await fetchDelivery(name, wanted, { request, answer }, options);
    }
  };

  const draw = () => {
    const { page, webhook, delivery } = state;
    const link = (item) =>
      view.link({ webhook: item.webhook, delivery: null, show: null, ...history.cleared });
    view.show(
      screenLayout({
        title: "Webhooks",
        action: actionButton(
          "New webhook …",
          actions.createNeeds(),
          () => actions.create(view),
          "main",
        ),
        problem: state.problem,
        list:
          page &&
          card(
            list.render(page, {
              hint: isPortal() ? "Id, URL or events" : "Id, URL, events or owner",
              table: (rows) => webhookTable(rows, webhook?.webhook, link),
              empty: emptyState("No webhooks yet. A webhook sends matching events to a URL."),
            }),
            commandLine(command("webhook", "list")),
          ),
        detail:
          webhook &&
          (delivery
            ? deliveryDetail(view, webhook, delivery)
            : detail(view, webhook, deliveryList(view, history, state), refresh)),
      }),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    if (state.webhook?.webhook !== view.parameters.get("webhook"))
      Object.assign(state, { webhook: null, deliveries: null });
    state.delivery = null;
    draw();
    refresh();
  });
  draw();
}

/** Fetch a page of deliveries. The history is short enough to be filtered in the browser. */
function fetchHistory(history, name, parameters, options) {
  const show = parameters.get("show");
  return history.fetch(path`/webhooks/${name}/deliveries`, options, {
    cursor: "before",
    query: { search: undefined, limit: DELIVERIES_PER_REQUEST },
    keep: (item) =>
      (!show || hasSucceeded(item) === (show === "succeeded")) &&
      history.matches(item.revision, item.topic, item.status ?? "no response", item.error),
  });
}

const badCount = (text) => (text === "0" ? text : badge(text, "bad"));

function webhookTable(rows, selected, link) {
  const hasOwners = !isPortal() && rows.some((item) => item.owner);
  return table(
    [
      [
        "webhook",
        (item) => [item.webhook, h("span", { class: "subtitle", title: item.url }, item.url)],
        "line",
      ],
      hasOwners && ["owner", (item) => item.owner ?? "–", "clipped wide secondary"],
      ["events", (item) => item.events, "mono clipped wide secondary"],
      ["health", healthBadge, "tight"],
      ["last delivery", (item) => ago(item.last?.started_ms), "tight wide secondary"],
      ["latency", (item) => duration(item.last?.duration_ms), "number tight wide secondary"],
      ["failed in a row", (item) => badCount(failureCount(item)), "number"],
      ["dead letters", (item) => badCount(number(item.dead_letters)), "number wide secondary"],
    ].filter(Boolean),
    rows,
    { key: (item) => item.webhook, selected, label: "Webhooks", href: link },
  );
}

function detail(view, webhook, deliveries, onChange) {
  const { webhook: name, last, gap } = webhook;
  const [manage, change] = [actions.manageNeeds(webhook), actions.changeNeeds(webhook)];
  const oldSecretUntil = webhook.secrets.secret_file?.findLast(Boolean);
  return detailCard(
    { key: name, label: `Webhook ${name}` },
    detailHeader(name, view.link({ webhook: null })),
    definitionList([
      ["health", [healthBadge(webhook), " ", healthOf(webhook)[2]]],
      ["reason", webhook.disabled_reason],
      ["URL", webhook.url],
      ["events", h("code", {}, webhook.events)],
      ["condition", webhook.definition.filter && h("code", {}, webhook.definition.filter)],
      ["owner", webhook.owner],
      ["failed in a row", failureCount(webhook) !== "0" && failureCount(webhook)],
      ["next retry", nextRetry(last, webhook)],
      [
        "dead letters",
        webhook.dead_letters > 0 && `${count(webhook.dead_letters, "event")} ran out of attempts`,
      ],
      ["old secret until", oldSecretUntil && formatTime(oldSecretUntil)],
      ["created", formatTime(webhook.created_ms)],
    ]),
    last?.error && errorText(last.error),
    gap &&
      h(
        "p",
        { class: "problem" },
        `While it was disabled, retention deleted undelivered events between revisions ${number(gap.from_revision)} and ${number(gap.to_revision)}.`,
      ),
    inline(
      actionButton("Test …", [...manage, ...actions.contentNeeds(webhook)], () =>
        actions.test(webhook),
      ),
      actionButton("Edit …", change, () => actions.edit(webhook, onChange)),
      actionButton("Recover …", change, () => actions.recover(webhook, onChange)),
      actionButton("Rotate the secret …", change, () => actions.rotate(webhook, onChange)),
      actionButton(webhook.enabled ? "Disable …" : "Enable …", actions.toggleNeeds(webhook), () =>
        actions.toggle(webhook, onChange),
      ),
      actionButton(
        "Delete …",
        actions.deleteNeeds(webhook),
        () => actions.remove(view, webhook),
        "danger",
      ),
    ),
    h("h3", {}, "Deliveries"),
    deliveries,
    commandLine(command("webhook", "deliveries", name)),
  );
}

function deliveryList(view, history, { webhook, deliveries: page }) {
  if (!page) return remark("Loading …");
  const show = view.parameters.get("show");
  return [
    tabs(view, "show", ["failed", "succeeded"], { deliveries_after: null }),
    history.render(page, {
      hint: "Event, topic, status or error",
      table: (rows) => deliveryTable(rows, webhook, (item) => view.link({ delivery: item.number })),
      empty: emptyState(show ? `No delivery has ${show}.` : "No deliveries yet."),
    }),
    !page.hasMore &&
      history.after &&
      remark("The history keeps the last 1,000 attempts, for 30 days."),
  ];
}

function deliveryDetail(view, webhook, delivery) {
  const back = () => view.navigate({ delivery: null });
  const title = `Delivery ${delivery.number} of ${webhook.webhook}`;
  return detailCard(
    { key: title, label: title },
    detailHeader(title, view.link({ delivery: null })),
    inline(
      actionButton("Resend …", actions.changeNeeds(webhook), () =>
        actions.resend(webhook, delivery.revision, back),
      ),
    ),
    exchange(delivery, webhook),
  );
}
