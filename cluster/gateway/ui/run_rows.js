// Turn a run's journal into the rows of its waterfall. cluster/cli/jobs/run_rows.py follows the same
// rules.
//
// A row is {key, kind, name, state, marks, spans}, with its `entry`, its `failure` of the run, or
// the `rows` that it folds. A span is {from, to, tone, isIdle}.

import { number } from "./text.js";

export const MARKS = ["failed", "refused", "retried", "compensation"];
const WORK = ["step", "call", "children"];
const UNSUCCESSFUL = ["failed", "cancelled", "timed_out"];
const ROUTINE_FROM = 20; // entries of one kind, from which uneventful ones are folded
const SLOW_SHARE = 0.2; // of the time of its kind, from which an entry is never folded
const FOLD_MIN = 5;
const FOLD_PAGE = 50; // rows that appear when a fold is opened
const NAMES_MAX = 3; // in the label of a fold

export const startOf = ({ spans }) => spans[0].from;
export const endOf = ({ spans }) => spans.reduce((end, { to }) => Math.max(end, to), 0);

/** Return a row for each entry and each failed attempt of the run. What is open lasts until `now`. */
export function rowsOf(job, run, now) {
  let hasFailed = false;
  const rows = run.entries.map((entry) => {
    // A step that cannot be cancelled also counts as cleanup, so there must be a cause.
    const isCleanup = entry.is_after_exception || (entry.is_cleanup && hasFailed);
    hasFailed ||= UNSUCCESSFUL.includes(entry.state) || entry.children?.failed > 0;
    return entryRow(entry, isCleanup && WORK.includes(entry.kind), now);
  });
  for (const failure of job.failures) {
    const { started_ms: from, ended_ms: to } = failure;
    rows.splice(rows.findLastIndex((row) => startOf(row) <= to) + 1, 0, {
      key: `failure ${failure.number}`,
      kind: "run",
      name: `attempt ${failure.number}`,
      state: "failed",
      marks: ["failed"],
      spans: [{ from: from ?? to, to, tone: "failed", isIdle: true }],
      failure,
    });
  }
  return rows;
}

function entryRow(entry, isCompensation, now) {
  const { kind, name, failures, attempts } = entry;
  const state = stateOf(entry);
  const isRefused = ["declined", "refused"].includes(state);
  // A retry of the run resets `attempts`, and keeps `failures`.
  const isRetried = attempts > 1 || failures.length > (entry.state === "failed" ? 1 : 0);
  const marks = [
    state === "failed" && "failed",
    isRefused && "refused",
    isRetried && "retried",
    isCompensation && "compensation",
  ];
  const tone = isCompensation ? "compensation" : WORK.includes(kind) ? kind : "wait";
  const spans = attemptsOf(entry, tone, now);
  return { key: entry.number, kind, name, state, marks: marks.filter(Boolean), spans, entry };
}

function stateOf({ state, call, kind, children, error, is_interrupted: isInterrupted }) {
  if (isInterrupted) return "interrupted";
  if (state !== "failed") return state;
  if (call?.status === "declined") return "declined";
  const isRefused = call
    ? !call.id && call.status !== "withdrawn"
    : kind === "children"
      ? !children
      : error?.startsWith("effects refused: ");
  return isRefused ? "refused" : state;
}

/**
 * Return a span for each attempt. The journal has only the end of a repeated attempt, so its span
 * includes the backoff before it.
 */
function attemptsOf(entry, tone, now) {
  const spans = [];
  const add = (end, fields) => {
    const from = spans.at(-1)?.to ?? entry.started_ms;
    const isIdle = entry.kind !== "step" || spans.length > 0 || !(fields.failure || entry.ended_ms);
    spans.push({ from, to: Math.max(from, end), isIdle, ...fields });
  };
  for (const failure of entry.failures) add(failure.ended_ms, { tone: "failed", failure });
  if (entry.state !== "failed") add(entry.ended_ms ?? now, { tone });
  else if (!spans.length) add(entry.ended_ms, { tone: "failed" });
  return spans;
}

/** Return the spans of a child: until its last attempt, and of that attempt. */
export function childSpans({ state, submitted_ms: from, started_ms: started, ended_ms: ended }, now) {
  if (!from) return []; // its job is deleted
  const to = Math.max(from, ended ?? now);
  const hasWorked = started && (ended || state === "running");
  const queued = { from, to: hasWorked ? started : to, tone: "children pale", isIdle: true };
  const tone = state === "dead" ? "failed" : "children";
  return hasWorked ? [queued, { from: started, to: Math.max(started, to), tone }] : [queued];
}

/** Replace each long sequence of uneventful rows by one row. */
export function fold(rows) {
  const lengthOf = (row) => endOf(row) - startOf(row);
  const routine = new Set();
  for (const alike of Map.groupBy(rows, (row) => row.kind).values()) {
    if (alike.length < ROUTINE_FROM) continue;
    const slowMs = SLOW_SHARE * alike.reduce((total, row) => total + lengthOf(row), 0);
    for (const row of alike) {
      if (isUneventful(row) && lengthOf(row) <= slowMs) routine.add(row);
    }
  }
  const sequences = [];
  for (const row of rows) {
    if (routine.has(row) && routine.has(sequences.at(-1)?.[0])) sequences.at(-1).push(row);
    else sequences.push([row]);
  }
  return sequences.flatMap((each) => (each.length < FOLD_MIN ? each : foldOf(each, "fold")));
}

const isUneventful = ({ state, marks, entry }) =>
  state === "completed" && !marks.length && !entry.warning && !entry.children?.failed;

function foldOf(rows, level) {
  const names = [...new Set(rows.map(({ name }) => name.replace(/[ #]*\d+$/, "")))];
  const isSteps = rows.every(({ kind }) => kind === "step");
  return {
    key: `${level} ${rows[0].key}`,
    kind: `${number(rows.length)} ${isSteps ? "steps" : "entries"}`,
    name:
      level === "fold" && names.length <= NAMES_MAX
        ? names.join(", ")
        : `${rows[0].name} … ${rows.at(-1).name}`,
    state: "completed",
    marks: [],
    spans: rows.flatMap((row) => row.spans),
    rows,
  };
}

/** Return the content of a fold: its rows, or smaller folds. */
export function unfold({ rows }) {
  if (rows.length <= FOLD_PAGE) return rows;
  const pages = Map.groupBy(rows, (_, index) => Math.floor(index / FOLD_PAGE));
  return [...pages.values()].flatMap((page) => (page.length > 1 ? foldOf(page, "page") : page));
}
