// Display and input of grants.

import { h } from "./dom.js";
import { remark } from "./layout.js";

/** Return the distinct grants of a token and its roles. */
export function effectiveGrants({ roles, grants }, allRoles) {
  const roleGrants = allRoles
    .filter((role) => roles.includes(role.name))
    .flatMap((role) => role.grants);
  return [...new Set([...roleGrants, ...grants])];
}

/** Render a list of grants. */
export function grantList(grants) {
  if (!grants.length) return remark("Nothing.");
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
  kind: "textarea",
  value,
  hint: "One per line, such as keys.read:app/ or topics.publish:orders.>",
});

/** Parse the content of that field. */
export const parseGrants = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);
