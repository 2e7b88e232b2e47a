// The list of schedules, and one schedule with its next times.

import { act } from "./actions.js";
import { ask, get, path } from "./api.js";
import { h } from "./dom.js";
import { commandLine, detailHead, empty, facts, failed, state, table } from "./components.js";
import { pauseButton } from "./pause_button.js";
import { ago, command, duration, moment, number } from "./text.js";

/** The schedules, the next to fire first. */
export function scheduleList(view, schedules, chosen) {
  if (!schedules.length) {
    return empty(
      "No schedules yet. A schedule publishes an event, writes a key or submits a job at set times.",
      commandLine(command("schedule", "add", "nightly", "0 3 * * *", "--publish", "backup.due")),
    );
  }
  const sorted = [...schedules].sort(
    (one, other) => (one.slot_ms ?? Infinity) - (other.slot_ms ?? Infinity),
  );
  return table(
    [
      ["schedule", (each) => each.name, "breaks"],
      ["when", (each) => when(each.definition.timing), "tight mono"],
      ["does", (each) => each.definition.effects.map(describeEffect).join(", "), "breaks wide spare"],
      [
        "next",
        (each) =>
          each.is_paused ? state("paused") : each.slot_ms ? ago(each.slot_ms) : state("over"),
        "tight",
      ],
    ],
    sorted,
    {
      key: (each) => each.name,
      chosen,
      label: "Schedules",
      opens: (each) => view.link({ schedule: each.name, queue: null, job: null, state: null }),
    },
  );
}

/** Render one schedule. `found` comes from `lookAtSchedule`. */
export function scheduleDetail(view, { schedule, next, problem }, changed) {
  const { name } = schedule;
  return h(
    "section",
    { class: "card detail", key: `schedule ${name}`, "aria-label": `Schedule ${name}` },
    detailHead(name, view.link({ schedule: null })),
    problem && failed(problem),
    facts([
      ["when", h("code", {}, when(schedule.definition.timing))],
      ["zone", schedule.definition.timing.zone ?? "UTC"],
      ["does", schedule.definition.effects.map(describeEffect).join(", ")],
      ["fired", number(schedule.fired)],
      ["skipped", schedule.skipped || null],
      ["last", moment(schedule.last_ms)],
      ["defined in", schedule.files?.join(", ")],
    ]),
    schedule.error && h("p", { class: "problem" }, schedule.error),
    h(
      "div",
      { class: "row" },
      h("button", { onclick: () => run(name, changed) }, "Run now …"),
      pauseButton(
        {
          kind: "schedule",
          name,
          where: path`/schedules/${name}`,
          isPaused: schedule.is_paused,
          stops: "The schedule does not fire until it is resumed.",
          goesOn: "The schedule continues at its next time.",
        },
        changed,
      ),
      h("button", { class: "danger", onclick: () => remove(view, name, changed) }, "Remove …"),
    ),
    h(
      "h3",
      {},
      schedule.is_paused
        ? "Next times in your time zone, if resumed"
        : "Next times in your time zone",
    ),
    next &&
      h(
        "ol",
        {},
        next.map((ms) => h("li", { key: ms }, `${moment(ms)}, ${ago(ms)}`)),
      ),
    commandLine(command("schedule", "show", name)),
  );
}

/** Fetch the details of one schedule. */
export async function lookAtSchedule(name, options) {
  const [schedule, next] = await Promise.all([
    get(path`/schedules/${name}`, {}, options),
    get(path`/schedules/${name}/next`, { number: 5 }, options),
  ]);
  return { schedule, next };
}

function when(timing) {
  if (timing.every_ms) return `every ${duration(timing.every_ms)}`;
  return timing.cron ?? timing.when ?? "once";
}

function describeEffect([kind, words]) {
  return kind === "job.submit" ? `submit ${words[0]}/${words[1]}` : `${kind} ${words[0]}`;
}

function run(name, changed) {
  act({
    title: `Run ${name} now`,
    label: "Run",
    about: "The schedule runs once now. Its next time does not change.",
    command: () => command("schedule", "run", name),
    run: async () => {
      await ask("POST", path`/schedules/${name}/run`);
      changed();
      return `${name} has run.`;
    },
  });
}

function remove(view, name, changed) {
  act({
    title: `Remove ${name}`,
    label: "Remove",
    danger: true,
    about: "It never fires again.",
    command: () => command("schedule", "remove", name),
    run: async () => {
      await ask("DELETE", path`/schedules/${name}`);
      view.go({ schedule: null });
      changed();
      return `${name} is removed.`;
    },
  });
}
