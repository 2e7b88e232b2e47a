// Display and input of grants.

import { h } from "./dom.js";

/** Return the distinct grants of a token and its roles. */
export function withGrants({ roles, grants }, known) {
  const ofRoles = known.filter((role) => roles.includes(role.name)).flatMap((role) => role.grants);
  return [...new Set([...ofRoles, ...grants])];
}

/** Render a list of grants. */
export function granted(grants) {
  if (!grants.length) return h("p", { class: "quiet" }, "Nothing.");
  return h(
    "ul",
    { class: "grants" },
    grants.map((grant) => h("li", { key: grant }, h("code", {}, grant))),
  );
}

/** The form field for grants. */
export const grantField = (value) => ({
  name: "grants",
  label: "Grants",
  kind: "area",
  value,
  hint: "One per line, such as keys.read:app/ or topics.publish:orders.>",
});

/** Parse the content of that field. */
export const lines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
