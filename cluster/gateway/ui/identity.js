// The signed-in user and their grants. The nodes enforce permissions; this copy only disables
// the actions that they would refuse.

import { clearForbiddenCache, get } from "./api.js";

// Actions that imply a weaker one in the same scope, as in cluster/core/machine/access/grants.py.
const IMPLIED = {
  "groups.use": "groups.read",
  "jobs.work": "jobs.read",
  "jobs.manage": "jobs.read",
  "schedules.write": "schedules.read",
  "leases.manage": "leases.use",
  "webhooks.manage": "webhooks.read",
};
const WIDEST_SCOPES = { keys: "", topics: ">" }; // "*" for everything else
const PORTAL_ACTIONS = ["webhooks.read", "webhooks.manage", "topics.read"];
let identity = null; // {principal, grants}, once loaded

/** Load the identity, and return whether the grants have changed. */
export async function loadIdentity() {
  const before = JSON.stringify(identity?.grants);
  identity = await get("/whoami");
  if (JSON.stringify(identity.grants) === before) return false;
  clearForbiddenCache();
  return true;
}

/** Forget the identity. */
export function clearIdentity() {
  identity = null;
}

/** The name of the signed-in user, or null. */
export const principal = () => identity?.principal ?? null;

/** All grants, as strings. */
export const grants = () => identity?.grants ?? [];

/** Return the prefixes, patterns or names for which an action is granted. */
export function scopes(action) {
  if (identity === null || identity.grants.includes("admin"))
    return [WIDEST_SCOPES[action.split(".")[0]] ?? "*"];
  const granted = identity.grants
    .map(splitGrant)
    .filter(([own]) => own === action || IMPLIED[own] === action)
    .map(([, scope]) => scope ?? "");
  return [...new Set(granted)];
}

/**
 * Whether a need such as `keys.write:app/name` is granted. A need without a scope is satisfied by
 * any scope. Everything is granted until the identity is loaded.
 */
export function isGranted(need) {
  const [action, wanted] = splitGrant(need);
  return scopes(action).some((scope) => {
    if (wanted === undefined) return true;
    if (action.startsWith("keys.")) return wanted.startsWith(scope);
    if (action.startsWith("topics.")) return patternCovers(scope.split("."), wanted.split("."));
    return scope.endsWith("*") ? wanted.startsWith(scope.slice(0, -1)) : wanted === scope;
  });
}

/** Whether at least one of these needs is granted. */
export const can = (...needs) => needs.some(isGranted);

/** Return the first of these needs that is not granted, or undefined. */
export const firstMissing = (needs) => needs.find((need) => !isGranted(need));

/** The needs for receiving the events of a pattern. System events reveal keys and jobs. */
export function readNeeds(pattern) {
  const segments = pattern.split(".");
  const includes = (area) => patternCovers(segments.slice(0, 2), ["hooks", area]);
  const isDeep = segments.length > 2 || segments.at(-1) === ">";
  return [
    `topics.read:${pattern}`,
    ...(isDeep && includes("kv") ? ["keys.read:"] : []),
    ...(isDeep && includes("job") ? ["jobs.read:*"] : []),
  ];
}

/** The need for pausing or repairing a group, which may be that of a queue or a handler. */
export function manageGroupNeed(group) {
  if (group.startsWith("job.")) return `jobs.manage:${group.slice("job.".length)}`;
  if (!group.startsWith("hook.")) return `groups.use:${group}`;
  const byName = `handlers.manage:${group.slice("hook.".length)}`;
  return isGranted(byName) ? byName : "handlers";
}

/** Whether the whole log may be read. */
export const canReadLog = () => !firstMissing(readNeeds(">"));

/** Whether the user is a customer, whose token covers only the webhooks of an owner. */
export const isPortal = () =>
  identity !== null &&
  can("webhooks.read") &&
  identity.grants.every((grant) => PORTAL_ACTIONS.includes(splitGrant(grant)[0]));

const splitGrant = (grant) => grant.split(/:(.*)/s, 2);

/** Whether the first pattern matches every topic that the second does. Both are segments. */
function patternCovers([outer, ...outerRest], [inner, ...innerRest]) {
  if (outer === undefined || inner === undefined) return outer === inner;
  if (outer === ">") return true;
  const isCovered = outer === inner || (outer === "*" && inner !== ">");
  return isCovered && patternCovers(outerRest, innerRest);
}
