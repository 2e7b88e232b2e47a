// The client of the public HTTP API, which is the dashboard's only access to the cluster.

import { PATH_PREFIX } from "./path_prefix.js";
import { setToken, token } from "./token.js";

export const BASE = `${PATH_PREFIX}/api/v1`;
const FORBIDDEN = 403;
const NOT_FOUND = 404;
const UNAUTHORIZED = 401;
const FORBIDDEN_CACHE_MAX = 200;
const FORBIDDEN_CACHE_MS = 60_000; // how long a 403 response is cached

/**
 * Emits "lost" and "restored" when the connection to the cluster changes, and "unauthorized" when
 * a valid token is required.
 */
export const connection = new EventTarget();
let lostAt = null;
const forbiddenCache = new Map(); // request and token -> [time, Problem]
const inFlight = new Set();
let tokenCreation = null; // other requests wait for this promise

/** An error response. `outcome` says whether the request may have taken effect. */
export class Problem extends Error {
  constructor(status, details) {
    super(details.detail || details.title || `status ${status}`);
    this.status = status;
    this.details = details;
    this.isUnknown = details.outcome === "unknown";
  }
}

/** Build the headers of a request. */
export function buildHeaders(headers) {
  const bearer = token();
  return {
    Accept: "application/json",
    ...(bearer ? { Authorization: `Bearer ${bearer}` } : {}),
    ...headers,
  };
}

/** Build the path of an API call, with names escaped. */
export function path(strings, ...names) {
  return String.raw({ raw: strings }, ...names.map(encodeURIComponent));
}

/** Send a request and return its JSON response, or with `isText` its text, or throw a Problem. */
export async function request(method, url, options) {
  while (tokenCreation) await Promise.allSettled([tokenCreation]);
  const pending = send(method, url, options);
  inFlight.add(pending);
  return pending.finally(() => inFlight.delete(pending));
}

/**
 * Create a token, and use it if it is the cluster's first. No anonymous request overlaps this
 * one, because it would be refused, which signs the user out.
 */
export function createToken(body) {
  const create = async () => {
    await Promise.allSettled(token() ? [] : inFlight);
    const issued = await send("POST", "/tokens", { body });
    if (issued.is_first && issued.token) setToken(issued.token);
    return issued;
  };
  tokenCreation = create().finally(() => (tokenCreation = null));
  return tokenCreation;
}

async function send(method, url, { query, body, headers, signal, isText } = {}) {
  const entries = Object.entries(query ?? {}).filter(
    ([, value]) => value !== undefined && value !== "",
  );
  const search = entries.length ? `?${new URLSearchParams(entries)}` : "";
  const bearer = headers?.Authorization ?? token();
  const cacheKey = `${bearer} ${url}${search}`;
  const [cachedAt, cachedProblem] = forbiddenCache.get(cacheKey) ?? [0];
  // Cache 403 responses: screens poll, and the cluster audits every denied request.
  if (method === "GET" && Date.now() - cachedAt < FORBIDDEN_CACHE_MS) throw cachedProblem;
  const isJson = body !== undefined && typeof body !== "string" && !(body instanceof Uint8Array);
  let response;
  try {
    response = await fetch(BASE + url + search, {
      method,
      signal,
      headers: buildHeaders({
        ...(isJson ? { "Content-Type": "application/json" } : {}),
        ...headers,
      }),
      body: isJson ? JSON.stringify(body) : body,
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    reportConnection("the gateway is not responding");
    const outcome = method === "GET" ? "did not happen" : "unknown";
    throw new Problem(0, { detail: "The gateway is not responding.", outcome });
  }
  const isPlain = isText && response.ok;
  const content = await (isPlain ? response.text() : response.json()).catch((error) => {
    if (signal?.aborted) throw error;
    return {};
  });
  if (response.status < 500) reportConnection(null);
  if (response.ok) return content;
  const problem = new Problem(response.status, content);
  if (problem.status === FORBIDDEN) {
    if (forbiddenCache.size >= FORBIDDEN_CACHE_MAX) forbiddenCache.clear();
    forbiddenCache.set(cacheKey, [Date.now(), problem]);
  }
  if (problem.status === UNAUTHORIZED && bearer === token()) reportUnauthorized();
  throw problem;
}

/** Report that the cluster requires a valid token. */
export function reportUnauthorized() {
  clearForbiddenCache();
  connection.dispatchEvent(new Event("unauthorized"));
}

/** Clear the cached 403 responses, because the permissions may have changed. */
export function clearForbiddenCache() {
  forbiddenCache.clear();
}

/** Return the response, or the Problem if a grant is missing, so that the screen still renders. */
export function catchForbidden(pending) {
  return pending.catch((problem) => {
    if (problem.status !== FORBIDDEN) throw problem;
    return problem;
  });
}

export const get = (url, query, options) => request("GET", url, { query, ...options });

/** Fetch one object, or null if it does not exist. */
export const getIfExists = (url, options) =>
  get(url, {}, options).catch((problem) => {
    if (problem.status !== NOT_FOUND) throw problem;
    return null;
  });

/**
 * Fetch the pages of a list until it ends or `maxRows` rows have passed the filter `keep`. `next`
 * builds the query for the page after a row.
 */
export async function getAll(url, next, query = {}, { maxRows = Infinity, keep, signal } = {}) {
  let rows = [];
  for (let cursor = {}; ;) {
    const page = await get(url, { ...query, ...cursor }, { signal });
    rows = rows.concat(keep ? page.filter(keep) : page); // too many for the arguments of `push`
    if (!page.length || rows.length >= maxRows) return rows;
    cursor = next(page.at(-1));
  }
}

/** Report why the cluster is unreachable, or with null that it is reachable. */
export function reportConnection(reason) {
  if (reason !== null && lostAt === null) {
    lostAt = Date.now();
    connection.dispatchEvent(new CustomEvent("lost", { detail: reason }));
  } else if (reason === null && lostAt !== null) {
    const downtimeMs = Date.now() - lostAt;
    lostAt = null;
    connection.dispatchEvent(new CustomEvent("restored", { detail: downtimeMs }));
  }
}
