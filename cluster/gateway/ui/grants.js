// Grants, as people read and write them.

import { h } from "./dom.js";

/** The grants of a token together with those of its roles, each once. */
export function withGrants({ roles, grants }, known) {
  const ofRoles = known.filter((role) => roles.includes(role.name)).flatMap((role) => role.grants);
  return [...new Set([...ofRoles, ...grants])];
}

/** A list of them. */
export function granted(grants) {
  if (!grants.length) return h("p", { class: "quiet" }, "Nothing.");
  return h(
    "ul",
    { class: "grants" },
    grants.map((grant) => h("li", { key: grant }, h("code", {}, grant))),
  );
}

/** The field of a form in which they are written. */
export const grantField = (value) => ({
  name: "grants",
  label: "Grants",
  kind: "area",
  value,
  hint: "One per line, such as keys.read:app/ or topics.publish:orders.>",
});

/** What such a field says. */
export const lines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
