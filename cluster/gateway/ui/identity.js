// The signed-in user and their grants. The nodes enforce permissions; this copy only avoids
// requests that they would refuse.

import { all, forgetRefusals, get } from "./api.js";

const GONE = [403, 404]; // a grant may name something that does not exist
let known = null; // {principal, grants}, once loaded

/** Load the identity, and return whether the grants have changed. */
export async function learn() {
  const before = JSON.stringify(known?.grants);
  known = await get("/whoami");
  if (JSON.stringify(known.grants) === before) return false;
  forgetRefusals();
  return true;
}

/** Forget the identity. */
export function forget() {
  known = null;
}

/** The name, or null. */
export const principal = () => known?.principal ?? null;

/** All grants, as strings. */
export const grants = () => known?.grants ?? [];

/** Whether any of these actions is granted in some scope. True until the identity is loaded. */
export function may(...actions) {
  return (
    known === null ||
    known.grants.some((grant) => grant === "admin" || actions.includes(grant.split(":")[0]))
  );
}

/**
 * Return the prefixes, patterns or names for which an action is granted, or null if it is granted
 * everywhere. `all` is the scope that means everywhere.
 */
export function scopes(action, all) {
  if (known === null || known.grants.includes("admin")) return null;
  const found = known.grants
    .filter((grant) => grant.startsWith(`${action}:`))
    .map((grant) => grant.slice(action.length + 1));
  return found.includes(all) ? null : found;
}

/** Whether the whole log may be read. It also reveals keys and jobs. */
export const readsLog = () =>
  [
    ["topics.read", ">"],
    ["keys.read", ""],
    ["jobs.read", "*"],
  ].every(([action, whole]) => scopes(action, whole) === null);

/**
 * Fetch a whole list, or without that permission the rows named by the grants of `action`.
 * `one(name)` is the path of such a row.
 */
export async function rowsOf(list, next, { action, needs, one }, options) {
  if (may(needs) && (needs !== action || scopes(action, "*") === null)) {
    return all(list, next, {}, options);
  }
  const names = (scopes(action, "*") ?? []).filter((name) => !name.endsWith("*"));
  const found = names.map((name) =>
    get(one(name), {}, options).catch((problem) => {
      if (!GONE.includes(problem.status)) throw problem;
      return null;
    }),
  );
  return (await Promise.all(found)).filter((row) => row !== null);
}
