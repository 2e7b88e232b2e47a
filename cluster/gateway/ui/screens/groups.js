// The groups screen: consumer groups, their lag and their dead letters.

import { openActionDialog } from "../actions.js";
import { Problem, getAll, getIfExists, request, get, path, catchForbidden } from "../api.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark } from "../layout.js";
import { groupByError, discard, letterGroup, redrive } from "../dead_letters.js";
import { PagedList } from "../lists.js";
import { pauseButton } from "../pause_button.js";
import {
  actionButton,
  failedAttempts,
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  errorAlert,
  missingGrant,
  errorText,
  badge,
  screenLayout,
  table,
} from "../components.js";
import { replay, replayList } from "../replays.js";
import { command, count, formatTime, number, prettyJson } from "../text.js";
import { can, manageGroupNeed, readNeeds } from "../identity.js";

const HANDLER_PREFIX = "hook."; // the prefix of handler groups
const POLL_MS = 3_000;
const LETTERS_POLLED_MAX = 1_000; // more dead letters are reloaded less often
const LETTERS_RELOAD_MS = 30_000;
const PREVIEW_EVENTS_MAX = 1_000; // events that a preview counts

export function groups(view) {
  const list = new PagedList(view, "groups", (group) => group.name);
  const state = { page: null, group: null, replays: [], letters: [], letter: null, problem: null };
  const groupPath = (name) => path`/groups/${name}`;
  let reloadLettersAt = 0;

  const load = async (parameters, update, options) => {
    const [name, letter] = [parameters.get("group"), Number(parameters.get("letter"))];
    update.page = await (can("observe")
      ? list.fetch("/groups", options, { keep: (group) => group.mode !== "jobs" })
      : list.fetchGranted("groups.read", groupPath, options, await ownHookGroups(options)));
    // Describing one group requires more grants than listing them.
    update.group =
      name &&
      (update.page.rows.find((row) => row.name === name) ??
        (await getIfExists(groupPath(name), options)));
    if (!update.group) return;
    if (Date.now() >= reloadLettersAt) update.letters = await fetchLetters(name, options);
    if (can("observe")) update.replays = await get("/replays", {}, options);
    if (parameters !== view.parameters) return; // the letter may have been redriven meanwhile
    if (update.letters?.length > LETTERS_POLLED_MAX)
      reloadLettersAt = Date.now() + LETTERS_RELOAD_MS;
    if (!letter) update.letter = null;
    else if (state.letter?.revision !== letter)
      update.letter = await get(path`/groups/${name}/letters/${letter}`, {}, options);
  };

  const draw = () =>
    view.show(
      screenLayout({
        title: "Groups and dead letters",
        action: commandLine(command("group", "list")),
        problem: state.problem,
        list:
          state.page &&
          card(
            list.render(state.page, {
              table: (rows) => groupTable(view, rows, state.group?.name),
              empty: emptyState(
                "No groups yet. A consumer group distributes the events of a pattern among its members. Each handler also has one.",
                commandLine(command("group", "create", "billing", "orders.>")),
              ),
            }),
          ),
        detail: state.group && detail(view, state.group, state, onChange, onEdit),
      }),
    );

  const refresh = view.poll(POLL_MS, state, load, draw);
  const onChange = () => {
    reloadLettersAt = 0;
    refresh();
  };
  const onEdit = (letter) => {
    state.letter = letter;
    draw();
  };
  view.onNavigate(() => {
    const isSameGroup = state.group?.name === view.parameters.get("group");
    if (!isSameGroup) Object.assign(state, { group: null, letters: [] });
    if (!isSameGroup || state.letter) reloadLettersAt = 0;
    state.letter = null;
    draw();
    refresh();
  });
  draw();
}

/** The group of a handler is not green, because its state says nothing about the handler. */
function stateBadge({ name, paused, held }) {
  if (paused || held) return badge(paused ? "paused" : "held");
  return badge("active", name.startsWith(HANDLER_PREFIX) ? "" : undefined);
}

function groupTable(view, rows, selected) {
  return table(
    [
      ["group", (group) => group.name, "breaks"],
      ["pattern", (group) => group.pattern, "mono breaks wide secondary"],
      ["state", stateBadge, "tight"],
      ["members", (group) => number(group.members.length), "number wide secondary"],
      ["lag", (group) => number(group.lag), "number"],
      [
        "dead letters",
        (group) => (group.dead_held ? badge(number(group.dead_held), "bad") : "0"),
        "number",
      ],
    ],
    rows,
    {
      key: (group) => group.name,
      selected,
      label: "Groups",
      href: (group) => view.link({ group: group.name, letter: null, letters_search: null }),
    },
  );
}

function detail(view, group, state, onChange, onEdit) {
  const { name, pattern } = group;
  const need = manageGroupNeed(name);
  const isOwnHandler = need.startsWith("handlers.manage:");
  const needs = group.mode === "jobs" || isOwnHandler ? [need] : [need, ...readNeeds(pattern)];
  const commandWords = (from, to) => [
    ...["event", "replay", name, "--from", from || "earliest"],
    ...(to ? ["--to", to] : []),
  ];
  return detailCard(
    { key: name, label: `Group ${name}` },
    detailHeader(name, view.link({ group: null, letter: null })),
    state.letter
      ? letterDetail(view, name, state.letter, needs, onEdit)
      : [
          definitionList([
            ["pattern", h("code", {}, group.pattern)],
            ["mode", group.mode],
            ["members", number(group.members.length)],
            ["lag", count(group.lag, "event")],
            ["completed", number(group.completed)],
            ["in flight", group.competing && number(group.competing.in_flight)],
          ]),
          inline(
            pauseButton(
              {
                kind: "group",
                name,
                url: path`/groups/${name}`,
                need,
                isPaused: group.paused,
                pauseText:
                  "No events are delivered until the group is resumed. They wait in the log.",
                resumeText: "Its members receive events again.",
              },
              onChange,
            ),
            actionButton("Seek …", needs, () => seek(group, onChange)),
            actionButton("Replay …", isOwnHandler ? ["handlers", ...readNeeds(pattern)] : needs, () =>
              replay({ name, groups: [name], pattern, commandWords }, onChange),
            ),
          ),
          replayList(state.replays, [name], onChange),
          commandLine(command("group", "describe", name)),
          h(
            "h3",
            {},
            state.letters?.length === 0
              ? "No dead letters"
              : count(state.letters?.length ?? group.dead_held, "dead letter"),
          ),
          letterList(view, name, state.letters, needs, onChange),
        ],
  );
}

/** Fetch the dead letters of a group, or null without permission. */
async function fetchLetters(name, options) {
  if (!name.startsWith(HANDLER_PREFIX) && !can("groups.read", "jobs.read")) return null;
  const url = path`/groups/${name}/letters`;
  const next = (last) => ({ after: last.revision });
  return catchForbidden(getAll(url, next, {}, options));
}

function letterList(view, name, letters, needs, onChange) {
  if (letters === null) return missingGrant([`groups.read:${name}`]);
  if (letters instanceof Problem) return errorAlert(letters);
  const list = new PagedList(view, "dead letters", (item) => item.letters[0].revision, "letters_");
  const matching = letters.filter((item) =>
    list.matches(item.revision, item.topic, item.key, item.error),
  );
  const render = (item) =>
    letterGroup(view, name, item, {
      needs,
      onChange,
      isOnly: item.letters.length === letters.length,
    });
  return list.render(list.slice(groupByError(matching)), {
    hint: "Revision, topic, key or error",
    table: (rows) => rows.map(render),
  });
}

function letterDetail(view, group, letter, needs, onEdit) {
  const { revision, event } = letter;
  const back = () => view.navigate({ letter: null });
  const editNeed = group.startsWith("job.") ? "jobs.submit" : `topics.publish:${letter.topic}`;
  const payload = event?.data.payload;
  return [
    h("a", { href: view.link({ letter: null }) }, "All dead letters"),
    definitionList([
      ["letter", number(revision)],
      ["topic", letter.topic],
      ["key", letter.key],
      ["attempts", number(letter.attempts)],
      ["redriven", letter.redrives ? number(letter.redrives) : null],
      ["died", formatTime(letter.wall_ms)],
      ["edited", letter.edited && "yes"],
      ["superseded", letter.superseded && "yes, its key has a newer change"],
    ]),
    errorText(letter.error || "no error message"),
    event
      ? h(
          "pre",
          { tabindex: 0 },
          payload === undefined ? JSON.stringify(event.data, null, 2) : prettyJson(payload),
        )
      : remark("Retention has removed its event, so it can only be discarded."),
    failedAttempts(letter.failures),
    inline(
      event &&
        actionButton(
          "Redrive …",
          needs,
          () => redrive(group, [revision], [revision], back),
          "main",
        ),
      payload !== undefined &&
        event.data.payload_encoding === "utf-8" &&
        actionButton("Edit …", [...needs, editNeed], () => edit(group, letter, onEdit)),
      actionButton(
        "Discard …",
        needs,
        () => discard(group, [revision], [revision], back),
        "danger",
      ),
    ),
    commandLine(command("dlq", "show", group, revision)),
    h("a", { href: `#/events?event=${letter.original_revision}` }, "Trace"),
  ];
}

function edit(group, { revision, event }, onEdit) {
  openActionDialog({
    title: `Edit dead letter ${revision}`,
    label: "Save",
    description: `${group} gets this payload when the dead letter is redriven. The log does not change.`,
    fields: [{ name: "payload", label: "Payload", kind: "textarea", value: event.data.payload }],
    command: ({ payload }) => command("dlq", "edit", group, revision, payload),
    run: async ({ payload }) => {
      const { content_type, headers } = event.data;
      await request("PUT", path`/groups/${group}/letters/${revision}`, {
        body: { payload, content_type, headers },
      });
      onEdit(await get(path`/groups/${group}/letters/${revision}`));
      return "Saved. Redrive the dead letter to deliver it.";
    },
  });
}

/** Preview what a group would receive from a position on. */
async function previewSeek(pattern, start) {
  if (start === "latest") return "Only new events would be delivered.";
  const query = {
    pattern,
    from_revision: start === "earliest" ? undefined : start,
    limit: PREVIEW_EVENTS_MAX,
  };
  const { events, cursor } = await get("/events/search", query);
  if (!events.length) return "No event from that position on matches this group.";
  return `${cursor ? "More than " : ""}${count(events.length, "event")} would be delivered, starting at ${formatTime(events[0].time_ms)}.`;
}

function seek({ name, lag, pattern }, onChange) {
  openActionDialog({
    title: `Move ${name} to another position in the log`,
    label: "Seek",
    danger: true,
    description: `It is ${count(lag, "event")} behind. All events after the new position are delivered, including those already handled. Earlier events are skipped.`,
    fields: [
      {
        name: "start",
        label: "Position",
        value: "latest",
        hint: "latest, earliest, or a revision",
      },
    ],
    preview: ({ start }) => previewSeek(pattern, start),
    command: ({ start }) => command("group", "seek", name, start),
    run: async ({ start }) => {
      const response = await request("POST", path`/groups/${name}/seek`, {
        body: { start: /^\d+$/.test(start) ? Number(start) : start },
      });
      onChange();
      return `${name} continues after revision ${number(response.floor)}.`;
    },
  });
}

/** Return the names of the groups of the hooks that the user deploys. */
async function ownHookGroups(options) {
  const handlers = can("handlers.manage") ? await get("/handlers", {}, options) : [];
  return handlers.map(({ handler }) => `hook.${handler}`);
}
