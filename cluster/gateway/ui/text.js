// Formatting of numbers, times and commands.

const UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1_000],
  ["ms", 1],
];

const UNIT_MS = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** Format a number with thousands separators. */
export function number(value) {
  return value === null || value === undefined ? "–" : value.toLocaleString("en-US");
}

/** `1 letter`, `2 letters`. */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** Format a rate per second: `0.02/s`, `1.5/s`, `1,234/s`. */
export function rate(perSecond) {
  const digits = perSecond < 1 ? 2 : 1;
  return `${number(Number(perSecond.toFixed(perSecond < 10 ? digits : 0)))}/s`;
}

/** Format a duration in its largest unit: `3 min`. */
export function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  const [unit, size] = UNITS.find(([, item]) => Math.abs(ms) >= item) ?? UNITS.at(-1);
  const value = ms / size;
  return `${value < 10 && unit === "s" ? value.toFixed(1).replace(".0", "") : Math.round(value)} ${unit}`;
}

/**
 * Parse a duration like `90d` or `1h30m` to milliseconds. `never` is 0, and an empty string gives
 * no value.
 */
export function parseDuration(text) {
  if (!text) return undefined;
  if (text === "never") return 0;
  if (!/^(\d+(\.\d+)?(ms|s|m|h|d))+$/.test(text))
    throw new Error(`Expected a duration such as 12h or 90d, got ${text}.`);
  return [...text.matchAll(/([\d.]+)(ms|s|m|h|d)/g)].reduce(
    (total, [, value, unit]) => total + Math.round(Number(value) * UNIT_MS[unit]),
    0,
  );
}

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/** `512 B`, `1.5 MiB`. */
export function size(bytes) {
  const exponent = Math.min(Math.floor(Math.log2(bytes || 1) / 10), SIZE_UNITS.length - 1);
  return `${(bytes / 1024 ** exponent).toFixed(exponent ? 1 : 0)} ${SIZE_UNITS[exponent]}`;
}

/** Parse `10MiB` or `2GB` to bytes. `none` is 0, and an empty text is no value. */
export function parseSize(text) {
  if (!text) return undefined;
  if (text === "none") return 0;
  const [, count, unit, binary] = /^([1-9]\d*)(?:([KMGT])(i?)B|B?)$/.exec(text) ?? [];
  if (!count) throw new Error(`Expected a size such as 500MiB or 2GB, got ${text}.`);
  return Number(count) * (binary ? 1024 : 1000) ** ("KMGT".indexOf(unit) + 1);
}

/** `3 min ago`, `in 2 h`. */
export function ago(ms, now = Date.now()) {
  if (!ms) return "–";
  const elapsed = Math.round((now - ms) / 1_000) * 1_000;
  if (Math.abs(elapsed) < 2_000) return "now";
  return elapsed > 0 ? `${duration(elapsed)} ago` : `in ${duration(-elapsed)}`;
}

/** The time of day, with the date if it is not today's. */
export function formatTime(ms) {
  if (!ms) return "–";
  const date = new Date(ms);
  const time = date.toLocaleTimeString("en-GB");
  return date.toDateString() === new Date().toDateString() ? time : `${formatDate(date)} ${time}`;
}

function formatDate(date) {
  const pad = (value) => String(value).padStart(2, "0");
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
}

/** Format a time as the value of a `datetime-local` input. */
export function localDateTime(ms) {
  const date = new Date(ms);
  return `${formatDate(date)}T${date.toLocaleTimeString("en-GB").slice(0, 5)}`;
}

/** Quote words as a shell command. */
export function command(...words) {
  return ["cluster", ...words]
    .map(String)
    .map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`))
    .join(" ");
}

/** Pretty-print JSON, and return any other text unchanged. */
export function prettyJson(text) {
  try {
    // Parsing would change numbers that do not fit a double, so keep such text unchanged.
    return /\d{16}/.test(text) ? text : JSON.stringify(JSON.parse(text), null, 2);
  } catch {
    return text;
  }
}

/** Shorten a string to one line. */
export function truncate(text, maxLength = 120) {
  const line = String(text ?? "").replace(/\s+/g, " ");
  return line.length > maxLength ? `${line.slice(0, maxLength - 1)}…` : line;
}

/** Why nothing will continue some work, and what to do, in the words of `cluster doctor`. */
export const stuckText = ({ detail, remedy }) => `Stuck: ${detail}. ${remedy}`;
