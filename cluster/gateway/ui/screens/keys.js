// The keys screen: keys as folders, one value with its history, and conditional edits.

import { openActionDialog } from "../actions.js";
import { request, get } from "../api.js";
import { detectFormat, formatValue } from "../bytes.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark, spacer, titleBar } from "../layout.js";
import { listFolder } from "../folders.js";
import {
  actionButton,
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  errorAlert,
  parameterForm,
  table,
} from "../components.js";
import { ago, command, formatTime, number, truncate } from "../text.js";
import { eventLink } from "../links.js";
import { PagedList } from "../lists.js";
import { scopes } from "../identity.js";
import { screenUrl } from "../view.js";

const POLL_MS = 4_000;
const HISTORY_MAX = 50; // writes on one page
const FORMATS = ["text", "json", "hex"];

export function keys(view) {
  const history = new PagedList(view, "writes", (event) => event.revision, "history_");
  const state = {
    rows: null,
    after: null,
    isLong: false,
    entry: null,
    history: null,
    problem: null,
    draft: null,
  };

  const load = async (parameters, update, options) => {
    const key = parameters.get("key");
    if (!state.isLong)
      Object.assign(update, await listFirstPage(parameters.get("prefix"), options));
    update.entry = null;
    if (key === null) return;
    const query = { pattern: "hooks.kv.*", key, descending: true, limit: HISTORY_MAX };
    const newest = await get("/events/search", query, options);
    const { events, cursor } = history.after
      ? await get("/events/search", { ...query, to_revision: history.after - 1 }, options)
      : newest;
    update.history = { rows: events, hasMore: Boolean(cursor) };
    const isDeleted =
      newest.events.length > 0 && newest.events[0].topic !== "hooks.kv.write_committed";
    update.entry = isDeleted ? { key } : await get("/kv", { key }, options);
  };

  const loadMore = async () => {
    const update = await listFolder(view.parameters.get("prefix") ?? "", state.after, {
      signal: view.signal,
    });
    Object.assign(state, {
      isLong: true,
      rows: [...state.rows, ...update.rows],
      after: update.after,
    });
    draw();
  };

  const draw = () => {
    const prefix = view.parameters.get("prefix") ?? "";
    view.show(
      titleBar(
        h("h1", {}, "Keys"),
        spacer(),
        actionButton("New key …", ["keys.write"], () =>
          write({ key: prefix, value: "" }, view, refresh),
        ),
      ),
      searchForm(view, state, prefix),
      state.problem && errorAlert(state.problem),
      state.rows === null
        ? !state.problem && remark("Loading …")
        : h(
            "div",
            { class: `split ${state.entry ? "open" : ""}` },
            card(
              breadcrumbs(view, prefix),
              list(view, state.rows, prefix, state.entry?.key),
              state.after && h("button", { onclick: loadMore }, "More keys"),
              commandLine(command("kv", "list", ...(prefix ? [prefix] : []))),
            ),
            state.entry &&
              detail(
                view,
                state.entry,
                state.history.rows,
                history.pageLinks(state.history),
                refresh,
              ),
          ),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    Object.assign(state, { isLong: false, draft: null, entry: null });
    draw();
    refresh();
  });
  draw();
}

/** List a folder. At the root, list the prefixes that the user may read. */
async function listFirstPage(prefix, options) {
  const prefixes = scopes("keys.read");
  if (prefix !== null || prefixes.includes("")) return listFolder(prefix ?? "", undefined, options);
  return { rows: prefixes.sort().map((folder) => ({ folder })), after: null };
}

function searchForm(view, state, prefix) {
  return parameterForm(
    view,
    state,
    { name: "prefix", value: prefix, label: "Key prefix", placeholder: "config/" },
    h("button", {}, "Show"),
  );
}

/** Render the breadcrumbs. */
function breadcrumbs(view, prefix) {
  const parts = prefix.split("/").slice(0, -1);
  return h(
    "nav",
    { class: "tabs mono", "aria-label": "Folders" },
    h("a", { href: view.link({ prefix: null }) }, "all keys"),
    parts.map((part, index) =>
      h(
        "a",
        { href: view.link({ prefix: `${parts.slice(0, index + 1).join("/")}/` }) },
        `${part}/`,
      ),
    ),
  );
}

function list(view, rows, prefix, selected) {
  if (!rows.length)
    return emptyState(
      prefix ? `No keys start with ${prefix}` : "No keys yet.",
      commandLine(command("kv", "put", "greeting", "hello")),
    );
  return table(
    [
      [
        "key",
        (row) =>
          (row.folder ?? row.key).slice(prefix.endsWith("/") ? prefix.length : 0) ||
          "(the prefix itself)",
        "mono breaks",
      ],
      ["revision", (row) => (row.folder ? "" : number(row.revision)), "number"],
      ["written", (row) => (row.folder ? "folder" : writeCount(row)), "tight quiet"],
    ],
    rows,
    {
      key: (row) => row.folder ?? `= ${row.key}`,
      selected: selected && `= ${selected}`,
      label: "Keys",
      href: (row) =>
        row.folder
          ? view.link({ prefix: row.folder })
          : view.link({ key: row.key, as: null, history_after: null }),
    },
  );
}

function detail(view, entry, history, historyLinks, onChange) {
  const { key } = entry;
  const needs = [`keys.write:${key}`];
  const exists = entry.value !== undefined;
  const format = exists && (view.parameters.get("as") ?? detectFormat(entry));
  return detailCard(
    { key: `key ${key}`, label: `Key ${key}` },
    detailHeader(h("code", {}, key), view.link({ key: null, as: null })),
    exists
      ? [
          definitionList([
            ["revision", number(entry.revision)],
            ["written", writeCount(entry)],
            [
              "expires",
              entry.expires_ms && `${formatTime(entry.expires_ms)}, ${ago(entry.expires_ms)}`,
            ],
            [
              "lease",
              entry.lease && h("a", { href: `#/leases?lease=${entry.lease}` }, entry.lease),
            ],
          ]),
          h(
            "div",
            { class: "tabs" },
            FORMATS.map((item) =>
              h(
                "a",
                { href: view.link({ as: item }), "aria-current": item === format && "true" },
                item,
              ),
            ),
          ),
          h(
            "pre",
            { tabindex: 0, class: format === "hex" && "columns" },
            formatValue(entry, format) || "(empty)",
          ),
          inline(
            entry.value_encoding === "utf-8" &&
              actionButton("Edit …", needs, () => write(entry, view, onChange), "main"),
            actionButton("Delete …", needs, () => remove(entry, onChange), "danger"),
          ),
        ]
      : remark("This key does not exist now."),
    commandLine(command("kv", "get", key)),
    h("a", { href: screenUrl("story", { key }) }, "The story of this key"),
    h("h3", {}, "History from the event log"),
    history.length
      ? table(
          [
            ["revision", (event) => eventLink(event.revision), "tight"],
            ["time", (event) => formatTime(event.time_ms), "tight wide"],
            ["value", (event) => describeWrite(event), "breaks"],
            [
              "",
              (event) =>
                canRestore(event, entry) &&
                actionButton(
                  "Restore …",
                  needs,
                  () =>
                    write(
                      { ...entry, value: event.data.value, from: event.revision },
                      view,
                      onChange,
                    ),
                  "small",
                ),
              "tight",
            ],
          ],
          history,
          { key: (event) => event.revision, label: `History of ${key}` },
        )
      : remark("Removed by retention."),
    historyLinks,
  );
}

const writeCount = ({ version }) => (version === 1 ? "once" : `${number(version)} times`);

function describeWrite({ topic, data }) {
  if (topic === "hooks.kv.delete_committed") return "deleted";
  if (topic === "hooks.kv.ttl_expired") return "expired";
  if (data.value_capture === "erased") return "erased";
  if (data.value === null)
    return `${number(data.value_size_bytes)} bytes, which the log does not keep`;
  return data.value_encoding === "base64"
    ? `${number(data.value_size_bytes)} bytes`
    : truncate(data.value, 160);
}

function canRestore({ data, revision }, entry) {
  return (
    data.value_capture === "full" && data.value_encoding === "utf-8" && revision !== entry.revision
  );
}

/** Write a key only if it is still at the displayed revision, so that no change is lost. */
function write({ key, value, revision, expires_ms: expires, lease, from }, view, onChange) {
  const isNew = revision === undefined;
  openActionDialog({
    title: from
      ? `Restore ${key} to its value at revision ${from}`
      : isNew
        ? "Write a new key"
        : `Edit ${key}`,
    label: "Write",
    description: [
      isNew
        ? "The write fails if the key already exists."
        : `This fails if the key has changed since revision ${number(revision)}.`,
      expires && " It will no longer expire.",
      lease && " It will no longer be deleted with its lease.",
    ],
    fields: [
      ...(isNew ? [{ name: "key", label: "Key", value: key }] : []),
      { name: "value", label: "Value", kind: "textarea", value },
    ],
    command: (values) => command("kv", "put", (values.key ?? key) || "KEY", values.value),
    run: async (values) => {
      const name = values.key ?? key;
      const headers = isNew ? { "If-None-Match": "*" } : { "If-Match": `"${revision}"` };
      const response = await request("PUT", "/kv", {
        query: { key: name },
        body: values.value,
        headers,
      });
      view.navigate({ key: name });
      onChange();
      return `${name} is at revision ${number(response.revision)}.`;
    },
  });
}

function remove({ key, revision }, onChange) {
  openActionDialog({
    title: `Delete ${key}`,
    label: "Delete",
    danger: true,
    description: `This fails if the key has changed since revision ${number(revision)}. Its history stays in the log.`,
    command: () => command("kv", "delete", key),
    run: async () => {
      await request("DELETE", "/kv", { query: { key }, headers: { "If-Match": `"${revision}"` } });
      onChange();
      return `${key} is deleted.`;
    },
  });
}
