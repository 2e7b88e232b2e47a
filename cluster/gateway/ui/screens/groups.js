// The groups screen: consumer groups, their lag and their dead letters.

import { act } from "../actions.js";
import { Problem, all, ask, get, path, permitted } from "../api.js";
import { h } from "../dom.js";
import { byError, discard, letterGroup, redrive } from "../dead_letters.js";
import { pauseButton } from "../pause_button.js";
import {
  attempts,
  commandLine,
  detailHead,
  empty,
  facts,
  failed,
  lacking,
  state,
  table,
} from "../components.js";
import { replay, replayList } from "../replays.js";
import { command, count, moment, number, pretty } from "../text.js";
import { may, rowsOf } from "../identity.js";

const GRANTED = { action: "groups.read", needs: "observe", one: (name) => path`/groups/${name}` };
const HANDLERS = "hook."; // the prefix of handler groups
const EVERY_MS = 3_000;
const LETTERS_MOST = 2_000;
const AHEAD = 1_000; // events that a preview counts

export function groups(view) {
  const now = { replays: [], groups: null, letters: [], letter: null, problem: null };
  const chosen = () => view.parameters.get("group");

  const find = async (asked, found, options) => {
    const [name, letter] = [asked.get("group"), Number(asked.get("letter"))];
    const rows = await rowsOf("/groups", (last) => ({ after: last.name }), GRANTED, options);
    found.groups = rows.filter((group) => group.mode !== "jobs");
    if (name) found.letters = await lettersTo(name, options);
    if (name && may("observe")) found.replays = await get("/replays", {}, options);
    if (asked !== view.parameters) return; // the letter may have been redriven meanwhile
    if (!letter) found.letter = null;
    else if (now.letter?.revision !== letter)
      found.letter = await get(path`/groups/${name}/letters/${letter}`, {}, options);
  };

  const draw = () => {
    const group = now.groups?.find((each) => each.name === chosen());
    view.show(
      h(
        "div",
        { class: "title" },
        h("h1", {}, "Groups and dead letters"),
        h("span", { class: "room" }),
        commandLine(command("group", "list")),
      ),
      now.groups === null && now.problem && failed(now.problem),
      now.groups === null
        ? !now.problem && h("p", { class: "quiet" }, "Loading …")
        : h(
            "div",
            { class: `split ${group ? "open" : ""}` },
            h("section", { class: "card" }, list(view, now.groups, chosen())),
            group && detail(view, group, now, again, edited),
          ),
    );
  };

  const again = view.look(EVERY_MS, now, find, draw);
  const edited = (letter) => {
    now.letter = letter;
    draw();
  };
  view.moves(() => {
    Object.assign(now, { letters: [], letter: null });
    draw();
    again();
  });
  draw();
}

function list(view, found, chosen) {
  if (!found.length) {
    return empty(
      "No groups yet. A consumer group distributes the events of a pattern among its members. Each handler also has one.",
      commandLine(command("group", "create", "billing", "orders.>")),
    );
  }
  return table(
    [
      ["group", (group) => group.name, "breaks"],
      ["pattern", (group) => group.pattern, "mono breaks wide spare"],
      [
        "state",
        (group) => state(group.paused ? "paused" : group.held ? "held" : "active"),
        "tight",
      ],
      ["members", (group) => number(group.members.length), "number wide spare"],
      ["lag", (group) => number(group.lag), "number"],
      [
        "dead letters",
        (group) => (group.dead_held ? state(number(group.dead_held), "bad") : "0"),
        "number",
      ],
    ],
    found,
    {
      key: (group) => group.name,
      chosen,
      label: "Groups",
      opens: (group) => view.link({ group: group.name, letter: null }),
    },
  );
}

function detail(view, group, now, changed, edited) {
  const { name, pattern } = group;
  const words = (from, to) => [
    ...["event", "replay", name, "--from", from || "earliest"],
    ...(to ? ["--to", to] : []),
  ];
  return h(
    "section",
    { class: "card detail", key: name, "aria-label": `Group ${name}` },
    detailHead(name, view.link({ group: null, letter: null })),
    now.problem && failed(now.problem),
    now.letter
      ? letterDetail(view, name, now.letter, edited)
      : [
          facts([
            ["pattern", h("code", {}, group.pattern)],
            ["mode", group.mode],
            ["members", number(group.members.length)],
            ["lag", count(group.lag, "event")],
            ["completed", number(group.completed)],
            ["in flight", group.competing && number(group.competing.in_flight)],
          ]),
          h(
            "div",
            { class: "row" },
            pauseButton(
              {
                kind: "group",
                name,
                where: path`/groups/${name}`,
                isPaused: group.paused,
                stops: "No events are delivered until the group is resumed. They wait in the log.",
                goesOn: "Its members receive events again.",
              },
              changed,
            ),
            h("button", { onclick: () => seek(group, changed) }, "Seek …"),
            h(
              "button",
              { onclick: () => replay({ name, groups: [name], pattern, words }, changed) },
              "Replay …",
            ),
          ),
          replayList(now.replays, [name], changed),
          commandLine(command("group", "describe", name)),
          h(
            "h3",
            {},
            now.letters?.length === 0
              ? "No dead letters"
              : count(now.letters?.length ?? group.dead_held, "dead letter"),
          ),
          lettersOf(view, name, now.letters, changed),
        ],
  );
}

/** Fetch the dead letters of a group, or null without permission. */
async function lettersTo(name, options) {
  if (!name.startsWith(HANDLERS) && !may("groups.read")) return null;
  const where = path`/groups/${name}/letters`;
  const next = (last) => ({ after: last.revision });
  return permitted(all(where, next, {}, { ...options, most: LETTERS_MOST }));
}

function lettersOf(view, name, letters, changed) {
  if (letters === null) return lacking([`groups.read:${name}`]);
  if (letters instanceof Problem) return failed(letters);
  const errors = byError(letters);
  return errors.map((each) =>
    letterGroup(name, each, {
      changed,
      isOnly: errors.length === 1,
      link: (letter) => view.link({ letter: letter.revision }),
    }),
  );
}

function letterDetail(view, group, letter, edited) {
  const { revision, event } = letter;
  const back = () => view.go({ letter: null });
  const payload = event?.data.payload;
  return [
    h("a", { href: view.link({ letter: null }) }, "All dead letters"),
    facts([
      ["letter", number(revision)],
      ["topic", letter.topic],
      ["key", letter.key],
      ["attempts", number(letter.attempts)],
      ["redriven", letter.redrives ? number(letter.redrives) : null],
      ["died", moment(letter.wall_ms)],
      ["edited", letter.edited && "yes"],
    ]),
    h("p", { class: "problem" }, letter.error || "no error message"),
    event
      ? h(
          "pre",
          { tabindex: 0 },
          payload === undefined ? JSON.stringify(event.data, null, 2) : pretty(payload),
        )
      : h("p", { class: "quiet" }, "Retention has removed its event, so it can only be discarded."),
    attempts(letter.failures),
    h(
      "div",
      { class: "row" },
      event &&
        h(
          "button",
          { class: "main", onclick: () => redrive(group, [revision], [revision], back) },
          "Redrive …",
        ),
      payload !== undefined &&
        event.data.payload_encoding === "utf-8" &&
        h("button", { onclick: () => edit(group, letter, edited) }, "Edit …"),
      h(
        "button",
        { class: "danger", onclick: () => discard(group, [revision], [revision], back) },
        "Discard …",
      ),
    ),
    commandLine(command("dlq", "show", group, revision)),
    h("a", { href: `#/events?event=${letter.original_revision}` }, "Trace"),
  ];
}

function edit(group, { revision, event }, edited) {
  act({
    title: `Edit dead letter ${revision}`,
    label: "Save",
    about: `${group} gets this payload when the dead letter is redriven. The log does not change.`,
    fields: [{ name: "payload", label: "Payload", kind: "area", value: event.data.payload }],
    command: ({ payload }) => command("dlq", "edit", group, revision, payload),
    run: async ({ payload }) => {
      const { content_type, headers } = event.data;
      await ask("PUT", path`/groups/${group}/letters/${revision}`, {
        body: { payload, content_type, headers },
      });
      edited(await get(path`/groups/${group}/letters/${revision}`));
      return "Saved. Redrive the dead letter to deliver it.";
    },
  });
}

/** Preview what a group would receive from a position on. */
async function ahead(pattern, start) {
  if (start === "latest") return "Only new events would be delivered.";
  const query = { pattern, from_revision: start === "earliest" ? undefined : start, limit: AHEAD };
  const { events, cursor } = await get("/events/search", query);
  if (!events.length) return "No event from that position on matches this group.";
  return `${cursor ? "More than " : ""}${count(events.length, "event")} would be delivered, starting at ${moment(events[0].time_ms)}.`;
}

function seek({ name, lag, pattern }, changed) {
  act({
    title: `Move ${name} to another position in the log`,
    label: "Seek",
    danger: true,
    about: `It is ${count(lag, "event")} behind. All events after the new position are delivered, including those already handled. Earlier events are skipped.`,
    fields: [
      { name: "start", label: "Position", value: "latest", hint: "latest, earliest, or a revision" },
    ],
    preview: ({ start }) => ahead(pattern, start),
    command: ({ start }) => command("group", "seek", name, start),
    run: async ({ start }) => {
      const answer = await ask("POST", path`/groups/${name}/seek`, {
        body: { start: /^\d+$/.test(start) ? Number(start) : start },
      });
      changed();
      return `${name} continues after revision ${number(answer.floor)}.`;
    },
  });
}
