// Roles, which are named lists of grants.

import { openActionDialog } from "./actions.js";
import { request, path } from "./api.js";
import { h } from "./dom.js";
import { detailCard, inline } from "./layout.js";
import { grantList, grantField, parseGrants } from "./grants.js";
import { commandLine, detailHeader, definitionList, table } from "./components.js";
import { PagedList } from "./lists.js";
import { command, count, truncate } from "./text.js";

const HOLDERS_SHOWN_MAX = 20;

/** Render all roles, built-in ones first. */
export function roleList(view, roles, selected) {
  const list = new PagedList(view, "roles", (item) => item.name, "roles_");
  const page = list.slice(roles, (item) => [item.name, ...item.grants]);
  return list.render(page, {
    hint: "Name or grant",
    table: (rows) => roleTable(view, rows, selected),
  });
}

function roleTable(view, roles, selected) {
  return table(
    [
      ["role", (item) => item.name, "breaks"],
      ["permissions", (item) => truncate(item.grants.join(", "), 60), "breaks"],
      ["", (item) => (item.built_in ? "built in" : ""), "tight quiet wide secondary"],
    ],
    roles,
    {
      key: (item) => item.name,
      selected,
      label: "Roles",
      href: (item) => view.link({ role: item.name, token: null }),
    },
  );
}

/** Render one role with its holders. */
export function roleDetail(view, role, { holders: tokens, roles }, onChange) {
  const { name, grants } = role;
  const holders = tokens.map((token) => token.name);
  const others = holders.length - HOLDERS_SHOWN_MAX;
  return detailCard(
    { key: `role ${name}`, label: `Role ${name}` },
    detailHeader(name, view.link({ role: null })),
    definitionList([
      [
        "assigned to",
        [
          holders.slice(0, HOLDERS_SHOWN_MAX).join(", ") || "nobody",
          others > 0 && ` and ${count(others, "other")}`,
        ],
      ],
      ["made", role.built_in && "built in and read-only"],
    ]),
    grantList(grants),
    !role.built_in &&
      inline(
        h("button", { onclick: () => setRole(roles, onChange, role, holders) }, "Change …"),
        h("button", { class: "danger", onclick: () => remove(view, name, onChange) }, "Remove …"),
      ),
    commandLine(command("role", "list")),
  );
}

/** Define a role, or change one. */
export function setRole(roles, onChange, role, holders = []) {
  openActionDialog({
    title: role ? `Change the role ${role.name}` : "Define a role",
    label: role ? "Change" : "Define",
    description: role
      ? `The change applies immediately to all holders: ${count(holders.length, "token")}${holders.length ? ` (${truncate(holders.join(", "), 80)})` : ""}.`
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
        ...parseGrants(values.grants).flatMap((grant) => ["--grant", grant]),
      ),
    run: async (values) => {
      const name = role?.name ?? values.name;
      if (!role && roles.some((item) => item.name === name))
        throw new Error(`The role ${name} already exists.`);
      await request("PUT", path`/roles/${name}`, { body: { grants: parseGrants(values.grants) } });
      onChange();
      return `The role ${name} is ${role ? "changed" : "defined"}.`;
    },
  });
}

function remove(view, name, onChange) {
  openActionDialog({
    title: `Remove the role ${name}`,
    label: "Remove",
    danger: true,
    description: "A role cannot be removed while it is assigned.",
    command: () => command("role", "remove", name),
    run: async () => {
      await request("DELETE", path`/roles/${name}`);
      view.navigate({ role: null });
      onChange();
      return `The role ${name} is removed.`;
    },
  });
}
