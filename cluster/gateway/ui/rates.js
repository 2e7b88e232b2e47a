// The event rate of the last minutes. It is read from the log, so the chart is full as soon as the
// page loads.

import { get } from "./api.js";

export const SPAN_MS = 300_000;
const STEP_MS = 15_000;

/** Fetch past revisions of the log as [ms, revision], oldest first. */
export async function past(now, newest, signal) {
  const times = [];
  for (let time = now - SPAN_MS; time < now; time += STEP_MS) times.push(time);
  return Promise.all(
    times.map(async (time) => {
      const query = { from_ms: Math.round(time), limit: 1, level: "local" };
      const { events } = await get("/events/search", query, { signal });
      return [time, events.length ? events[0].revision - 1 : newest];
    }),
  );
}

/** Events per second in each step: [ms, rate]. `seen` are [ms, revision], the oldest first. */
export function rates(seen, now) {
  const found = [];
  for (let end = now - SPAN_MS + STEP_MS; end <= now; end += STEP_MS) {
    const before = between(seen, end - STEP_MS);
    const after = between(seen, end);
    if (before !== null && after !== null) found.push([end, ((after - before) * 1_000) / STEP_MS]);
  }
  return found;
}

/** Interpolate the revision at a time between two samples. */
function between(seen, time) {
  const next = seen.findIndex(([each]) => each >= time);
  if (next < 0) return null;
  if (next === 0) return seen[0][0] === time ? seen[0][1] : null;
  const [[from, low], [to, high]] = [seen[next - 1], seen[next]];
  return low + ((high - low) * (time - from)) / (to - from);
}
