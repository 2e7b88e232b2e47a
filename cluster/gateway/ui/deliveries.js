// The health of a webhook, its delivery attempts, and the request and response of one.

import { Problem, get, path } from "./api.js";
import { badge, definitionList, errorAlert, errorText, table } from "./components.js";
import { h } from "./dom.js";
import { remark } from "./layout.js";
import { firstMissing, principal } from "./identity.js";
import { ago, count, duration, formatTime, number, prettyJson, size } from "./text.js";

const FAILURES_COUNTED_MAX = 100; // as in hooks/replicated/attempt_log.py

export const hasSucceeded = ({ status, error }) => !error && status >= 200 && status < 300;

export const pauseText = ({ until_ms: untilMs, nodes, message }) =>
  `It is paused until ${formatTime(untilMs)} on ${nodes.join(", ")}: ${message}. ` +
  "To end that now, disable and enable it.";

/** Return [label, tone, explanation]. Only a successful last delivery makes a webhook healthy. */
export function healthOf({ enabled, is_verified: isVerified, last, url, pause }) {
  if (isVerified === false)
    return ["unverified", "warning", "It gets no events until it proves that it has the secret."];
  if (!enabled) return ["disabled", "warning", "It gets no events until it is enabled."];
  if (pause) return ["paused", "warning", pauseText(pause)];
  if (!last) return ["no deliveries", "", "No delivery has finished yet."];
  if (url && last.url && last.url !== url)
    return ["no deliveries", "", "No delivery to the current URL has finished yet."];
  if (hasSucceeded(last)) return ["healthy", "good", "The last delivery succeeded."];
  return last.status
    ? ["failing", "bad", `The last delivery got the status ${last.status}.`]
    : ["no response", "bad", "The last delivery got no response."];
}

export const healthBadge = (webhook) => badge(...healthOf(webhook));

export const statusBadge = (delivery) =>
  badge(delivery.status ?? "no response", hasSucceeded(delivery) ? "good" : "bad");

/** Return when a delivery's event is sent again, or null if it is not, or has been. */
export function nextRetry(delivery, { enabled }) {
  if (!delivery?.next_retry_ms) return null;
  if (!enabled) return "once enabled";
  return delivery.next_retry_ms > Date.now() ? ago(delivery.next_retry_ms) : "due";
}

/** The failed attempts since the last success. */
export function failureCount({ failures }) {
  return `${failures}${failures < FAILURES_COUNTED_MAX ? "" : "+"}`;
}

/** Render the attempts of a webhook, newest first. `link(delivery)` is the URL of one. */
export const deliveryTable = (rows, webhook, link) =>
  table(
    [
      ["time", (item) => formatTime(item.started_ms), "tight"],
      [
        "event",
        ({ topic, revision, attempt }) => [
          h("span", { class: "mono", title: topic }, topic ?? ""),
          h("span", { class: "subtitle" }, `${number(revision)}, attempt ${attempt}`),
        ],
        "line",
      ],
      ["status", statusBadge, "tight"],
      ["latency", (item) => duration(item.duration_ms), "number tight wide"],
      ["next retry", (item) => nextRetry(item, webhook) ?? "–", "tight"],
    ],
    rows,
    { key: (item) => item.number, href: link, label: "Deliveries, newest first" },
  );

/**
 * Fetch one delivery with its `request` and its response body, `answer`. Each of the two is a
 * Problem if it is unavailable, or if its `needs` are not granted.
 */
export async function fetchDelivery(webhook, wanted, needs, options) {
  const url = path`/webhooks/${webhook}/deliveries`;
  const [delivery] = await get(url, { before: wanted + 1, limit: 1 }, options);
  if (delivery?.number !== wanted)
    throw new Problem(404, { detail: `Delivery ${wanted} is no longer in the history.` });
  const part = async (name, isText) => {
    const missing = firstMissing(needs[name]);
    if (missing) return new Problem(403, { detail: `${principal()} lacks the grant ${missing}.` });
    return get(`${url}/${wanted}/${name}`, {}, { ...options, isText }).catch((problem) => {
      if (!(problem.status >= 400 && problem.status < 500)) throw problem;
      return problem;
    });
  };
  const [request, answer] = await Promise.all([
    delivery.id && part("request"),
    part("answer", true),
  ]);
  return { ...delivery, request, answer };
}

/** Explain how a rebuilt request differs from the one that was sent. */
const rebuiltNote = (request, sentBytes) => [
  "Rebuilt from the event and the current settings, without credentials and signature.",
  request.bytes !== sentBytes && " The body that was sent had a different size.",
  request.is_truncated && " Only the start of the body is shown.",
];

/** Render the outcome, request and response of a delivery or of a test. */
export function exchange(delivery, webhook) {
  const { request, answer, status } = delivery;
  return [
    definitionList([
      ["status", statusBadge(delivery)],
      ["latency", duration(delivery.duration_ms)],
      ["started", delivery.started_ms && formatTime(delivery.started_ms)],
      ["event", delivery.revision && number(delivery.revision)],
      ["topic", delivery.topic && h("code", {}, delivery.topic)],
      ["attempt", delivery.attempt],
      ["next retry", nextRetry(delivery, webhook)],
      ["batch", delivery.events && `${count(delivery.events, "event")}; the newest is shown`],
      ["size", delivery.bytes && size(delivery.bytes)],
    ]),
    delivery.error && errorText(delivery.error),
    h("h3", {}, "Request"),
    request instanceof Problem
      ? errorAlert(request)
      : request && message(`POST ${delivery.url ?? ""}`, request.headers, request.body),
    request?.body_encoding && remark("The body is binary, and is shown as Base64."),
    request?.bytes !== undefined && remark(rebuiltNote(request, delivery.bytes)),
    !request && remark("None was sent."),
    h("h3", {}, "Response"),
    status
      ? message(`HTTP ${status}`, delivery.headers, typeof answer === "string" ? answer : "")
      : remark("None."),
    status && answer instanceof Problem && errorAlert(answer),
  ];
}

function message(firstLine, headers, body) {
  const head = [firstLine, ...Object.entries(headers ?? {}).map((pair) => pair.join(": "))];
  return h("pre", { tabindex: 0 }, head.join("\n"), body ? `\n\n${prettyJson(body)}` : null);
}
