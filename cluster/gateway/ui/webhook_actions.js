// The dialogs that create, change, test and repair a webhook.

import { openActionDialog } from "./actions.js";
import { get, getAll, path, request } from "./api.js";
import { exchange, hasSucceeded } from "./deliveries.js";
import { isGranted, readNeeds, scopes } from "./identity.js";
import { command, count, localDateTime, parseDuration } from "./text.js";

const DAY_MS = 86_400_000;
const CREDENTIALS = ["token", "basic_auth"];

const urlOf = ({ webhook }) => path`/webhooks/${webhook}`;
const isOwn = (verb, { owner }) => Boolean(owner) && isGranted(`webhooks.${verb}:${owner}`);

/** The grants that disabling or testing a webhook requires. */
export const manageNeeds = (webhook) => (isOwn("manage", webhook) ? [] : ["handlers"]);

/** The grants of the actions that send or drop a webhook's events. */
export const changeNeeds = (webhook) => [...manageNeeds(webhook), ...readNeeds(webhook.events)];

/** Only an owner must also be able to read the events to enable a webhook. */
export const toggleNeeds = (webhook) =>
  webhook.enabled || isGranted("handlers") ? manageNeeds(webhook) : changeNeeds(webhook);

/** Only an operator must also be able to read the events to delete a webhook. */
export const deleteNeeds = (webhook) => (isOwn("manage", webhook) ? [] : changeNeeds(webhook));

/** The grants that reading a webhook's requests and responses requires. */
export const contentNeeds = (webhook) => (isOwn("read", webhook) ? [] : ["webhooks.answers"]);

/** The further grants that reading its requests requires. */
export const requestNeeds = (webhook) => [
  ...(isOwn("read", webhook) ? [] : ["handlers"]),
  ...readNeeds(webhook.events),
];

/** The grants that creating a webhook requires. */
export const createNeeds = () => [
  isGranted("handlers") ? "handlers" : "webhooks.manage",
  "topics.read",
];

/** The settings as the texts of the form. */
function textsOf({ definition = {}, owner }) {
  const headers = Object.entries(definition.headers ?? {}).map((pair) => pair.join(": "));
  return {
    url: definition.url ?? "",
    pattern: definition.pattern ?? "",
    owner: owner ?? "",
    filter: definition.filter ?? "",
    headers: headers.join("\n"),
    token: "",
    basic_auth: "",
    timeout: definition.timeout_ms ? `${definition.timeout_ms / 1_000}s` : "",
    rate_limit: definition.rate_limit ?? "",
  };
}

function settingFields(webhook) {
  const texts = textsOf(webhook);
  const readable = scopes("topics.read");
  const patterns = readable.includes(">") ? "such as orders.>" : `within ${readable.join(", ")}`;
  const secret = (name, hint) => ({
    kind: "password",
    hint:
      `${name}_file` in (webhook.secrets ?? {}) ? "Leave it empty to keep the stored one." : hint,
  });
  const choosesOwner = isGranted("handlers") || scopes("webhooks.manage").length > 1;
  return [
    { name: "url", label: "URL", hint: "Such as https://example.com/hook" },
    { name: "pattern", label: "Events", hint: `A topic pattern ${patterns}` },
    choosesOwner &&
      !webhook.owner && {
        name: "owner",
        label: "Owner",
        hint: "The customer whose tokens may manage it. It cannot be changed later.",
      },
    ...[
      { name: "filter", label: "Condition", hint: "Send only the events for which it is true." },
      { name: "headers", label: "Headers", kind: "textarea", hint: "One per line: Name: value" },
      { name: "token", label: "Bearer token", ...secret("token", "Sent with each request.") },
      {
        name: "basic_auth",
        label: "Basic authentication",
        ...secret("basic_auth", "NAME:PASSWORD"),
      },
      { name: "timeout", label: "Timeout", hint: "Default: 15s." },
      { name: "rate_limit", label: "Rate", hint: "Such as 10/s or 1/10m. Default: none." },
    ].map((field) => ({ ...field, isAdvanced: true })),
  ]
    .filter(Boolean)
    .map((field) => ({ ...field, value: texts[field.name] }));
}

/** Return the settings that the form has changed, as [key, text]. */
const changedTexts = (webhook, values) =>
  Object.entries(textsOf(webhook))
    .filter(([key, text]) => key in values && values[key].trim() !== text)
    .map(([key]) => [key, values[key].trim()])
    .concat(
      values.dropsCredentials
        ? CREDENTIALS.filter((key) => !values[key]).map((key) => [key, ""])
        : [],
    );

/** Convert changed texts to a definition. An empty text restores the default. */
const definitionOf = (changes) =>
  Object.fromEntries(
    changes.map(([key, text]) => [
      key,
      text ? (key === "headers" ? parseHeaders(text) : text) : null,
    ]),
  );

function parseHeaders(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  const invalid = lines.find((line) => !line.includes(":"));
  if (invalid) throw new Error(`Expected a header such as X-Team: billing, got ${invalid}.`);
  return Object.fromEntries(lines.map((line) => line.split(/:(.*)/, 2).map((part) => part.trim())));
}

/** Save changed settings. Headers that the form has not changed keep their current values. */
async function save(webhook, definition) {
  const put = (body) => request("PUT", urlOf(webhook), { body });
  if (!("headers" in definition)) return put({ definition });
  const [shown, entered] = [webhook.definition.headers ?? {}, definition.headers ?? {}];
  const current = (await get(urlOf(webhook))).definition.headers ?? {};
  const isChanged = ([name]) => shown[name] !== entered[name];
  const headers = Object.fromEntries([
    ...Object.entries(current).filter((header) => !isChanged(header)),
    ...Object.entries(entered).filter(isChanged),
  ]);
  return put({ definition: { ...definition, headers }, options: { replace: ["headers"] } });
}

/** Convert changed texts to command options, without the credentials themselves. */
const commandOptions = (changes) =>
  changes.flatMap(([key, text]) => {
    const flag = { url: "--url", pattern: "--events", owner: "--owner" }[key];
    if (flag) return [flag, text];
    if (CREDENTIALS.includes(key) && text) return ["--set", `${key}=@FILE`];
    if (key !== "headers" || !text) return ["--set", `${key}=${text}`];
    const lines = text.split("\n").filter((line) => line.trim());
    const fields = lines.map((line) => `headers.${line.replace(/\s*:\s*/, "=")}`);
    return ["headers=", ...fields].flatMap((field) => ["--set", field]);
  });

const secretResult = ({ webhook, secret, public_key: publicKey, problem, warning }) => ({
  title: `The signing secret of ${webhook}`,
  description: publicKey
    ? `Save it now. It cannot be shown again. The receiver verifies with the public key ${publicKey}.`
    : "Save it now. It cannot be shown again. The receiver verifies each request with it.",
  warning: problem ?? warning,
  secret,
});

export function create(view) {
  openActionDialog({
    title: "Create a webhook",
    label: "Create",
    fields: [
      ...settingFields({}),
      { name: "name", label: "Name", hint: "Part of its id. Default: a random one." },
      {
        name: "verify",
        label: "Send no events until the receiver proves that it has the secret",
        kind: "checkbox",
        value: false,
        isAdvanced: true,
      },
    ],
    command: (values) =>
      command(
        ...["webhook", "create", values.url || "URL"],
        ...commandOptions(changedTexts({}, { ...values, url: "" })),
        ...(values.name ? ["--name", values.name] : []),
        ...(values.verify ? ["--verify"] : []),
      ),
    run: async (values) => {
      const definition = definitionOf(changedTexts({}, values));
      if (!definition.url || !definition.pattern) throw new Error("Enter a URL and the events.");
      const options = { name: values.name.trim() || null, verify: values.verify || null };
      const created = await request("POST", "/webhooks", { body: { definition, options } });
      view.navigate({ webhook: created.webhook, delivery: null });
      return secretResult(created);
    },
  });
}

export function edit(webhook, onChange) {
  const name = webhook.webhook;
  const hasCredentials = CREDENTIALS.some((key) => `${key}_file` in webhook.secrets);
  const dropCredentials = {
    name: "dropsCredentials",
    label: "Remove the stored credentials",
    kind: "checkbox",
    value: false,
    isAdvanced: true,
  };
  openActionDialog({
    title: `Edit ${name}`,
    label: "Save",
    description: hasCredentials && "To change the URL, enter the credentials again or remove them.",
    fields: [...settingFields(webhook), ...(hasCredentials ? [dropCredentials] : [])],
    command: (values) =>
      command("webhook", "update", name, ...commandOptions(changedTexts(webhook, values))),
    run: async (values) => {
      const changes = changedTexts(webhook, values);
      if (!changes.length) return "Nothing has changed.";
      if (!values.url.trim() || !values.pattern.trim())
        throw new Error("Enter a URL and the events.");
      const { problem, warning } = await save(webhook, definitionOf(changes));
      onChange();
      const title = `${name} is saved.`;
      return (problem ?? warning) ? { title, warning: problem ?? warning } : title;
    },
  });
}

export function test(webhook) {
  const name = webhook.webhook;
  openActionDialog({
    title: `Test ${name}`,
    label: "Send",
    description: `Sends a signed test event to ${webhook.url}. It does not appear among the deliveries.`,
    fields: [
      { name: "topic", label: "Topic", hint: `Default: one that matches ${webhook.events}` },
      { name: "payload", label: "Payload", kind: "textarea", value: '{"test": true}' },
    ],
    command: ({ topic, payload }) =>
      command("webhook", "test", name, ...(topic ? ["--topic", topic] : []), "--payload", payload),
    run: async ({ topic, payload }) => {
      const event = { topic: topic || null, payload };
      const result = await request("POST", `${urlOf(webhook)}/test`, { body: { event } });
      const title = hasSucceeded(result) ? "The test succeeded" : "The test failed";
      return { title, content: exchange(result, webhook) };
    },
  });
}

export function rotate(webhook, onChange) {
  openActionDialog({
    title: `Give ${webhook.webhook} a new secret`,
    label: "Rotate",
    description: "The new secret is shown only once.",
    fields: [
      {
        name: "overlap",
        label: "Also sign with the old secret for",
        value: "1d",
        hint: "Time to update the receiver. With 0s the old secret expires immediately.",
      },
    ],
    command: ({ overlap }) =>
      command("webhook", "rotate", webhook.webhook, "--overlap", overlap || "1d"),
    run: async ({ overlap }) => {
      const body = { overlap_ms: parseDuration(overlap || "1d") };
      const rotated = await request("POST", `${urlOf(webhook)}/rotate`, { body });
      onChange();
      return secretResult(rotated);
    },
  });
}

export function resend(webhook, revision, onDone) {
  openActionDialog({
    title: `Resend event ${revision}`,
    label: "Resend",
    description: `${webhook.url} gets the event again, with the same webhook-id.`,
    command: () => command("webhook", "resend", webhook.webhook, revision),
    run: async () => {
      await request("POST", `${urlOf(webhook)}/resend`, { body: { revision } });
      onDone();
      return `Event ${revision} will be sent again.`;
    },
  });
}

export function recover(webhook, onChange) {
  const lettersUrl = path`/groups/${`hook.${webhook.webhook}`}/letters`;
  let letters; // loaded once for all previews
  const parseTime = (text) => {
    const ms = new Date(text).getTime();
    if (!(ms >= 0)) throw new Error("Enter a date and a time.");
    return ms;
  };
  openActionDialog({
    title: `Recover the failures of ${webhook.webhook}`,
    label: "Recover",
    description:
      "Sends every event again that ran out of attempts since this time. Events with attempts left are retried automatically.",
    fields: [
      {
        name: "since",
        label: "Since",
        kind: "datetime-local",
        value: localDateTime(Date.now() - DAY_MS),
        hint: "In your time zone.",
      },
    ],
    preview: async ({ since }) => {
      const sinceMs = parseTime(since);
      const all = await (letters ??= getAll(lettersUrl, (last) => ({ after: last.revision })));
      const chosen = all.filter((letter) => letter.wall_ms >= sinceMs).length;
      return `${chosen} of ${count(all.length, "dead letter")} would be sent again.`;
    },
    command: ({ since }) =>
      command("webhook", "recover", webhook.webhook, "--since", new Date(since).toJSON() ?? "TIME"),
    run: async ({ since }) => {
      const body = { since_ms: parseTime(since) };
      const url = `${urlOf(webhook)}/recover`;
      const { recovered, superseded } = await request("POST", url, { body });
      onChange();
      const left = superseded ? ` ${superseded} left: their keys have newer changes.` : "";
      return `${count(recovered, "event")} will be sent again.${left}`;
    },
  });
}

export function toggle(webhook, onChange) {
  const [verb, label] = webhook.enabled ? ["disable", "Disable"] : ["enable", "Enable"];
  openActionDialog({
    title: `${label} ${webhook.webhook}`,
    label,
    description: webhook.enabled
      ? "Nothing is sent until it is enabled. Its events wait in the log."
      : "It continues with the events that waited.",
    command: () => command("webhook", verb, webhook.webhook),
    run: async () => {
      await request("POST", `${urlOf(webhook)}/${verb}`);
      onChange();
      return `${webhook.webhook} is ${verb}d.`;
    },
  });
}

export function remove(view, webhook) {
  openActionDialog({
    title: `Delete ${webhook.webhook}`,
    label: "Delete",
    danger: true,
    description: "Its secret, deliveries and waiting events are deleted. This cannot be undone.",
    command: () => command("webhook", "delete", webhook.webhook),
    run: async () => {
      await request("DELETE", urlOf(webhook));
      view.navigate({ webhook: null, delivery: null });
      return `${webhook.webhook} is deleted.`;
    },
  });
}
