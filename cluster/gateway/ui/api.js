// The one way to the cluster: its public HTTP API. What every request must carry, as the token, stands in
// `headers`.

import { token } from "./token.js";

export const BASE = "/api/v1";
const FORBIDDEN = 403;
const UNAUTHORIZED = 401;
const REFUSALS_MOST = 200;
const REFUSED_MS = 60_000; // for so long is not asked again what was refused

/**
 * Tells when the cluster cannot be reached, and when it can again: "lost" and "back"; and "refused" when
 * it wants a token, or another one.
 */
export const connection = new EventTarget();
let lost = null;
const refusals = new Map(); // what was asked for, and with which token -> [when, Problem]

/** An answer that says no. `outcome` tells whether it may have happened all the same. */
export class Problem extends Error {
  constructor(status, facts) {
    super(facts.detail || facts.title || `status ${status}`);
    this.status = status;
    this.facts = facts;
    this.isUnknown = facts.outcome === "unknown";
  }
}

/** The headers of every request. */
export function headers(more) {
  const shown = token();
  return {
    Accept: "application/json",
    ...(shown ? { Authorization: `Bearer ${shown}` } : {}),
    ...more,
  };
}

/** The path of an API call, with what a name may contain made safe. */
export function path(strings, ...names) {
  return String.raw({ raw: strings }, ...names.map(encodeURIComponent));
}

/** One request; its JSON answer. Raises a Problem. */
export async function ask(method, where, { query, body, more, signal } = {}) {
  const given = Object.entries(query ?? {}).filter(
    ([, value]) => value !== undefined && value !== "",
  );
  const text = given.length ? `?${new URLSearchParams(given)}` : "";
  const shown = more?.Authorization ?? token();
  const question = `${shown} ${where}${text}`;
  const [when, refusal] = refusals.get(question) ?? [0];
  // Screens ask again and again, and the log of the cluster tells of every refusal.
  if (method === "GET" && Date.now() - when < REFUSED_MS) throw refusal;
  const isJson = body !== undefined && typeof body !== "string" && !(body instanceof Uint8Array);
  let response;
  try {
    response = await fetch(BASE + where + text, {
      method,
      signal,
      headers: headers({ ...(isJson ? { "Content-Type": "application/json" } : {}), ...more }),
      body: isJson ? JSON.stringify(body) : body,
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    say("the gateway is not responding");
    const outcome = method === "GET" ? "did not happen" : "unknown";
    throw new Problem(0, { detail: "The gateway is not responding.", outcome });
  }
  const answer = await response.json().catch(() => ({}));
  if (response.status < 500) say(null);
  if (response.ok) return answer;
  const problem = new Problem(response.status, answer);
  if (problem.status === FORBIDDEN) {
    if (refusals.size >= REFUSALS_MOST) refusals.clear();
    refusals.set(question, [Date.now(), problem]);
  }
  if (problem.status === UNAUTHORIZED && shown === token()) refuse();
  throw problem;
}

/** Note that the cluster does not take the token, or wants one. */
export function refuse() {
  forgetRefusals();
  connection.dispatchEvent(new Event("refused"));
}

/** Ask again for what was refused: other things may be done now. */
export function forgetRefusals() {
  refusals.clear();
}

/** The answer, or the Problem where a grant is missing: the rest of a screen goes on. */
export function permitted(asking) {
  return asking.catch((problem) => {
    if (problem.status !== FORBIDDEN) throw problem;
    return problem;
  });
}

export const get = (where, query, options) => ask("GET", where, { query, ...options });

/** All rows of a list that has pages: `next` makes the query of the page after a row. */
export async function all(where, next, query = {}, { most = 5_000, signal } = {}) {
  const found = [];
  for (;;) {
    const page = await get(
      where,
      { ...query, ...(found.length ? next(found.at(-1)) : {}) },
      { signal },
    );
    found.push(...page);
    if (!page.length || found.length >= most) return found;
  }
}

/** Note that the cluster is out of reach, for a reason, or that it is there (null). */
export function say(reason) {
  if (reason !== null && lost === null) {
    lost = Date.now();
    connection.dispatchEvent(new CustomEvent("lost", { detail: reason }));
  } else if (reason === null && lost !== null) {
    const took = Date.now() - lost;
    lost = null;
    connection.dispatchEvent(new CustomEvent("back", { detail: took }));
  }
}
