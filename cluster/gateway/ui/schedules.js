// The list of schedules, and one schedule with its next times.

import { openActionDialog } from "./actions.js";
import { request, get, path } from "./api.js";
import { h } from "./dom.js";
import { detailCard, inline } from "./layout.js";
import {
  actionButton,
  commandLine,
  detailHeader,
  definitionList,
  errorAlert,
  errorText,
  badge,
  table,
} from "./components.js";
import { pauseButton } from "./pause_button.js";
import { ago, command, duration, formatTime, number } from "./text.js";

const EFFECT_ACTIONS = {
  put: "keys.write",
  delete: "keys.write",
  publish: "topics.publish",
  "job.submit": "jobs.submit",
};

/** Render schedules. `link(parameters)` is the URL that selects one. */
export function scheduleTable(schedules, selected, link) {
  return table(
    [
      [
        "schedule",
        (item) => [item.name, item.failures > 0 && [" ", badge("failing", "bad")]],
        "breaks",
      ],
      ["when", (item) => describeTiming(item.definition.timing), "tight mono"],
      [
        "does",
        (item) => item.definition.effects.map(describeEffect).join(", "),
        "breaks wide secondary",
      ],
      [
        "next",
        (item) =>
          item.is_paused ? badge("paused") : item.slot_ms ? ago(item.slot_ms) : badge("over"),
        "tight",
      ],
    ],
    schedules,
    {
      key: (item) => item.name,
      selected,
      label: "Schedules",
      href: (item) => link({ schedule: item.name }),
    },
  );
}

/** Render one schedule. The second argument comes from `fetchSchedule`. */
export function scheduleDetail(view, { schedule, next, problem }, onChange) {
  const { name } = schedule;
  const need = `schedules.write:${name}`;
  return detailCard(
    { key: `schedule ${name}`, label: `Schedule ${name}` },
    detailHeader(name, view.link({ schedule: null })),
    problem && errorAlert(problem),
    definitionList([
      ["when", h("code", {}, describeTiming(schedule.definition.timing))],
      ["zone", schedule.definition.timing.zone ?? "UTC"],
      ["does", schedule.definition.effects.map(describeEffect).join(", ")],
      ["fired", number(schedule.fired)],
      ["failed in a row", schedule.failures || null],
      ["skipped", schedule.skipped || null],
      ["last", formatTime(schedule.last_ms)],
      ["defined in", schedule.function ?? schedule.files?.join(", ")],
    ]),
    schedule.error && errorText(schedule.error),
    inline(
      actionButton("Run now …", [need, ...schedule.definition.effects.flatMap(effectNeeds)], () =>
        run(name, onChange),
      ),
      pauseButton(
        {
          kind: "schedule",
          name,
          url: path`/schedules/${name}`,
          need,
          isPaused: schedule.is_paused,
          pauseText: "The schedule does not fire until it is resumed.",
          resumeText: "The schedule continues at its next time.",
        },
        onChange,
      ),
      actionButton("Remove …", [need], () => remove(view, name, onChange), "danger"),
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
        next.map((ms) => h("li", { key: ms }, `${formatTime(ms)}, ${ago(ms)}`)),
      ),
    commandLine(command("schedule", "show", name)),
  );
}

/** Fetch the details of one schedule. */
export async function fetchSchedule(name, options) {
  const [schedule, next] = await Promise.all([
    get(path`/schedules/${name}`, {}, options),
    get(path`/schedules/${name}/next`, { number: 5 }, options),
  ]);
  return { schedule, next };
}

function describeTiming(timing) {
  if (timing.every_ms) return `every ${duration(timing.every_ms)}`;
  return timing.cron ?? timing.when ?? "once";
}

function describeEffect([kind, args]) {
  return kind === "job.submit" ? `submit ${args[0]}/${args[1]}` : `${kind} ${args[0]}`;
}

/** The grant that an effect requires. The nodes check the kinds that are not listed. */
function effectNeeds([kind, args]) {
  return kind in EFFECT_ACTIONS ? [`${EFFECT_ACTIONS[kind]}:${args[0]}`] : [];
}

function run(name, onChange) {
  openActionDialog({
    title: `Run ${name} now`,
    label: "Run",
    description: "The schedule runs once now. Its next time does not change.",
    command: () => command("schedule", "run", name),
    run: async () => {
      await request("POST", path`/schedules/${name}/run`);
      onChange();
      return `${name} has run.`;
    },
  });
}

function remove(view, name, onChange) {
  openActionDialog({
    title: `Remove ${name}`,
    label: "Remove",
    danger: true,
    description: "It never fires again.",
    command: () => command("schedule", "remove", name),
    run: async () => {
      await request("DELETE", path`/schedules/${name}`);
      view.navigate({ schedule: null });
      onChange();
      return `${name} is removed.`;
    },
  });
}
