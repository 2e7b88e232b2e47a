// Roles, which are named lists of grants.

import { act } from "./actions.js";
import { ask, path } from "./api.js";
import { h } from "./dom.js";
import { granted, grantField, lines } from "./grants.js";
import { commandLine, detailHead, facts, table } from "./components.js";
import { command, count, short } from "./text.js";

/** Render all roles, built-in ones first. */
export function roleList(view, roles, chosen) {
  return table(
    [
      ["role", (each) => each.name, "breaks"],
      ["permissions", (each) => short(each.grants.join(", "), 60), "breaks"],
      ["", (each) => (each.built_in ? "built in" : ""), "tight quiet wide spare"],
    ],
    roles,
    {
      key: (each) => each.name,
      chosen,
      label: "Roles",
      opens: (each) => view.link({ role: each.name, token: null }),
    },
  );
}

/** Render one role with its holders. */
export function roleDetail(view, role, { tokens, roles }, changed) {
  const { name, grants } = role;
  const holders = holdersOf(name, tokens);
  return h(
    "section",
    { class: "card detail", key: `role ${name}`, "aria-label": `Role ${name}` },
    detailHead(name, view.link({ role: null })),
    facts([
      ["assigned to", holders.join(", ") || "nobody"],
      ["made", role.built_in && "built in and read-only"],
    ]),
    granted(grants),
    !role.built_in &&
      h(
        "div",
        { class: "row" },
        h("button", { onclick: () => setRole(roles, changed, role, holders) }, "Change …"),
        h("button", { class: "danger", onclick: () => remove(view, name, changed) }, "Remove …"),
      ),
    commandLine(command("role", "list")),
  );
}

/** Define a role, or change one. */
export function setRole(roles, changed, role, holders = []) {
  act({
    title: role ? `Change the role ${role.name}` : "Define a role",
    label: role ? "Change" : "Define",
    about: role
      ? `The change applies immediately to all holders: ${count(holders.length, "token")}${holders.length ? ` (${short(holders.join(", "), 80)})` : ""}.`
      : "You can assign it to tokens afterwards.",
    fields: [
      ...(role ? [] : [{ name: "name", label: "Name" }]),
      grantField(role?.grants.join("\n") ?? ""),
    ],
    command: (values) =>
      command(
        "role",
        "set",
        (role?.name ?? values.name) || "NAME",
        ...lines(values.grants).flatMap((grant) => ["--grant", grant]),
      ),
    run: async (values) => {
      const name = role?.name ?? values.name;
      if (!role && roles.some((each) => each.name === name))
        throw new Error(`The role ${name} already exists.`);
      await ask("PUT", path`/roles/${name}`, { body: { grants: lines(values.grants) } });
      changed();
      return `The role ${name} is ${role ? "changed" : "defined"}.`;
    },
  });
}

function remove(view, name, changed) {
  act({
    title: `Remove the role ${name}`,
    label: "Remove",
    danger: true,
    about: "A role cannot be removed while it is assigned.",
    command: () => command("role", "remove", name),
    run: async () => {
      await ask("DELETE", path`/roles/${name}`);
      view.go({ role: null });
      changed();
      return `The role ${name} is removed.`;
    },
  });
}

const holdersOf = (role, tokens) =>
  tokens
    .filter((token) => token.state === "valid" && token.roles.includes(role))
    .map((token) => token.name);
