// Who looks at the page, and what he may do. The nodes decide that; what is known here saves asking for
// what they would refuse.

import { all, forgetRefusals, get } from "./api.js";

const GONE = [403, 404]; // a grant may name what is not there
let known = null; // {principal, grants}, once the cluster has said it

/** Ask the cluster. Says whether something else may be done than before. */
export async function learn() {
  const before = JSON.stringify(known?.grants);
  known = await get("/whoami");
  if (JSON.stringify(known.grants) === before) return false;
  forgetRefusals();
  return true;
}

/** Somebody else may come now. */
export function forget() {
  known = null;
}

/** The name, or null. */
export const principal = () => known?.principal ?? null;

/** Everything that was granted, as texts. */
export const grants = () => known?.grants ?? [];

/** Whether one of these may be done, at least somewhere. Before the cluster has said it, perhaps. */
export function may(...actions) {
  return (
    known === null ||
    known.grants.some((grant) => grant === "admin" || actions.includes(grant.split(":")[0]))
  );
}

/**
 * Where something may be done, if not everywhere: prefixes, patterns or names, as granted. Null:
 * everywhere, where `all` is the scope that says so.
 */
export function scopes(action, all) {
  if (known === null || known.grants.includes("admin")) return null;
  const found = known.grants
    .filter((grant) => grant.startsWith(`${action}:`))
    .map((grant) => grant.slice(action.length + 1));
  return found.includes(all) ? null : found;
}

/** Whether all of the log may be read: what is in it tells of keys and jobs, too. */
export const readsLog = () =>
  [
    ["topics.read", ">"],
    ["keys.read", ""],
    ["jobs.read", "*"],
  ].every(([action, whole]) => scopes(action, whole) === null);

/**
 * All rows of a list; or, for whoever may not see it, those that his grants of `action` name. `one(name)`
 * is the path of such a row.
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
