// The client of the public HTTP API, which is the dashboard's only access to the cluster.

import { token } from "./token.js";

export const BASE = "/api/v1";
const FORBIDDEN = 403;
const UNAUTHORIZED = 401;
const REFUSALS_MOST = 200;
const REFUSED_MS = 60_000; // how long a refusal is cached

/**
 * Emits "lost" and "back" when the connection to the cluster changes, and "refused" when a valid
 * token is required.
 */
export const connection = new EventTarget();
let lost = null;
const refusals = new Map(); // request and token -> [time, Problem]

/** An error response. `outcome` says whether the request may have taken effect. */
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

/** Build the path of an API call, with names escaped. */
export function path(strings, ...names) {
  return String.raw({ raw: strings }, ...names.map(encodeURIComponent));
}

/** Send a request and return its JSON response, or throw a Problem. */
export async function ask(method, where, { query, body, more, signal } = {}) {
  const given = Object.entries(query ?? {}).filter(
    ([, value]) => value !== undefined && value !== "",
  );
  const text = given.length ? `?${new URLSearchParams(given)}` : "";
  const shown = more?.Authorization ?? token();
  const question = `${shown} ${where}${text}`;
  const [when, refusal] = refusals.get(question) ?? [0];
  // Cache refusals: screens poll, and the cluster audits every refusal.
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

/** Report that the cluster requires a valid token. */
export function refuse() {
  forgetRefusals();
  connection.dispatchEvent(new Event("refused"));
}

/** Forget cached refusals, because the permissions may have changed. */
export function forgetRefusals() {
  refusals.clear();
}

/** Return the response, or the Problem if a grant is missing, so that the screen still renders. */
export function permitted(asking) {
  return asking.catch((problem) => {
    if (problem.status !== FORBIDDEN) throw problem;
    return problem;
  });
}

export const get = (where, query, options) => ask("GET", where, { query, ...options });

/** Fetch all pages of a list. `next` builds the query for the page after a row. */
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

/** Report why the cluster is unreachable, or with null that it is reachable. */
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
