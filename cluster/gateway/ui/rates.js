// Rates of the last minutes. Past revisions are read from the log, so the chart of the write rate
// is full as soon as the page loads.

import { get } from "./api.js";

export const SPAN_MS = 300_000;
const STEP_MS = 15_000;

/** Fetch past revisions of the log as [ms, revision], oldest first. */
export async function fetchPastRevisions(now, newest, signal) {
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

/** Convert the samples of a counter, [ms, value] with the oldest first, to rates per second. */
export const rates = (samples) =>
  samples.slice(1).map(([time, value], index) => {
    const recent = samples.find(([earlier]) => earlier >= time - STEP_MS && earlier < time);
    const [since, before] = recent ?? samples[index];
    return [time, (Math.max(0, value - before) * 1_000) / Math.max(1, time - since)];
  });
