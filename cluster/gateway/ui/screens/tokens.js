// The tokens screen: tokens, certificates with their own grants, and roles.

import { openActionDialog } from "../actions.js";
import { createToken, getAll, getIfExists, request, get, path } from "../api.js";
import { h } from "../dom.js";
import { card, detailCard, inline, spacer, stack, titleBar } from "../layout.js";
import {
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  badge,
  screenLayout,
  table,
} from "../components.js";
import { PagedList } from "../lists.js";
import { roleDetail, roleList, setRole } from "../roles.js";
import { ago, command, parseDuration, parseSize, formatTime, size, truncate } from "../text.js";
import { grantList, grantField, parseGrants, effectiveGrants } from "../grants.js";

const POLL_MS = 4_000;
const NEVER = "never";

export function tokens(view) {
  const list = new PagedList(view, "tokens", (item) => item.name);
  const state = { page: null, token: null, roles: [], holders: null, problem: null };

  const load = async (parameters, update, options) => {
    const { token, role } = Object.fromEntries(parameters);
    [update.page, update.roles, update.token] = await Promise.all([
      list.fetch("/tokens", options),
      get("/roles", {}, options),
      token && getIfExists(path`/tokens/${token}`, options),
    ]);
    // A role may have thousands of holders, so they are loaded once when it is opened.
    const keep = (item) => item.state === "valid" && item.roles.includes(role);
    if (role && !state.holders)
      update.holders = await getAll(
        "/tokens",
        (last) => ({ after: last.name }),
        { search: role, limit: 1_000 },
        { ...options, keep },
      );
  };

  const draw = () => {
    const { page, token, roles } = state;
    const role = roles.find((item) => item.name === view.parameters.get("role"));
    const isFirst = page?.rows.length === 0 && !list.search && !list.after;
    view.show(
      screenLayout({
        title: "Tokens and roles",
        action: h(
          "button",
          {
            class: "main",
            disabled: page === null,
            onclick: () => create(isFirst, roles, refresh),
          },
          "New token …",
        ),
        problem: state.problem,
        list: page && stack(tokenCard(view, list, state), roleCard(view, roles, role, refresh)),
        detail: token
          ? detail(view, token, roles, refresh)
          : role && state.holders && roleDetail(view, role, state, refresh),
      }),
    );
  };

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(() => {
    state.holders = null;
    refresh();
  });
  draw();
}

function tokenCard(view, list, { page, token }) {
  return card(
    h("h2", {}, "Tokens"),
    list.render(page, {
      hint: "Name, role or grant",
      table: (rows) => tokenTable(view, rows, token?.name),
      empty: emptyState(
        "No tokens yet, so anyone who can reach a node has full access. Creating the first token turns on access control.",
        commandLine(command("token", "create", "me", "--role", "admin")),
      ),
    }),
    commandLine(command("token", "list")),
  );
}

function roleCard(view, roles, role, onChange) {
  return card(
    titleBar(
      h("h2", {}, "Roles"),
      spacer(),
      h("button", { onclick: () => setRole(roles, onChange) }, "New role …"),
    ),
    roleList(view, roles, role?.name),
    commandLine(command("role", "list")),
  );
}

function tokenTable(view, rows, selected) {
  return table(
    [
      ["name", (item) => item.name, "breaks"],
      ["state", (item) => badge(item.state), "tight"],
      [
        "permissions",
        (item) => truncate([...item.roles, ...item.grants].join(", "), 60),
        "breaks wide secondary",
      ],
      ["kind", (item) => item.kind, "tight wide secondary"],
      ["quota", (item) => quotaUse(item) ?? "–", "tight wide secondary"],
      ["expires", expiry, "tight"],
    ],
    rows,
    {
      key: (item) => item.name,
      selected,
      label: "Tokens and certificates",
      href: (item) => view.link({ token: item.name, role: null }),
    },
  );
}

function expiry({ state, expires_ms: expires, ended_ms: ended }) {
  if (state !== "valid") return ago(ended);
  return expires ? ago(expires) : NEVER;
}

function quotaUse({ quota_bytes: quota, used_bytes: used }) {
  return quota ? `${size(used)} of ${size(quota)}` : null;
}

function detail(view, token, roles, onChange) {
  const { name, kind } = token;
  const isToken = kind === "token";
  return detailCard(
    { key: `token ${name}`, label: `${kind} ${name}` },
    detailHeader(name, view.link({ token: null })),
    definitionList([
      ["state", badge(token.state)],
      ["kind", isToken ? "token" : "certificate: has these permissions, but no secret"],
      ["roles", token.roles.join(", ")],
      ["made", formatTime(token.created_ms)],
      ["by", token.creator ?? "unknown"],
      [
        "expires",
        token.expires_ms ? `${formatTime(token.expires_ms)}, ${ago(token.expires_ms)}` : NEVER,
      ],
      [
        "daily quota",
        token.quota_bytes ? `${quotaUse(token)} used, resets ${ago(token.quota_reset_ms)}` : "none",
      ],
      ["ended", token.ended_ms && formatTime(token.ended_ms)],
      ["old secret until", token.old_secret_until_ms && formatTime(token.old_secret_until_ms)],
    ]),
    h("h3", {}, "Effective grants, including those of its roles"),
    grantList(effectiveGrants(token, roles)),
    token.state !== "revoked" &&
      inline(
        h("button", { onclick: () => change(token, roles, onChange) }, "Change …"),
        isToken && h("button", { onclick: () => rotate(token, onChange) }, "Rotate …"),
        h("button", { class: "danger", onclick: () => revoke(token, onChange) }, "Revoke …"),
      ),
    commandLine(command("token", "show", name)),
  );
}

const rolesField = (roles, value) => ({
  name: "roles",
  label: "Roles",
  kind: "checkboxes",
  options: roles.map((role) => role.name),
  value,
});

const quotaField = (byDefault) => ({
  name: "quota",
  label: "Daily write quota",
  hint: `A size such as 500MiB, or none. Default: ${byDefault}.`,
});

/** Convert a form to the equivalent command options. */
const options = ({ roles, grants, expires, quota }) => [
  ...roles.flatMap((role) => ["--role", role]),
  ...parseGrants(grants).flatMap((grant) => ["--grant", grant]),
  ...(expires ? ["--expires", expires] : []),
  ...(quota ? ["--quota", quota] : []),
];

/** Describe the permissions that a form would grant. */
async function previewGrants(values, roles) {
  const grants = effectiveGrants(
    { roles: values.roles, grants: parseGrants(values.grants) },
    roles,
  );
  if (!grants.length) return "It has no permissions yet. Choose a role or enter a grant.";
  const broadGrant = grants.find((grant) => /^keys\.\w+:.*\w$/.test(grant));
  const warning = broadGrant
    ? ` ${broadGrant} covers every key that starts with this text. To cover only the keys below it, end it with a /.`
    : "";
  return `Permissions: ${grants.join(", ")}.${warning}`;
}

function create(isFirst, roles, onChange) {
  openActionDialog({
    title: "Create a token",
    label: "Create",
    description: isFirst
      ? "This is the first token. Once it exists, the cluster refuses clients without a token or a certificate. This page will use it, so give it the role admin."
      : "The secret is shown only once. The cluster stores only its hash.",
    fields: [
      { name: "name", label: "Name", hint: "The user or service that will use it" },
      rolesField(roles, isFirst ? ["admin"] : ["reader"]),
      grantField(""),
      {
        name: "expires",
        label: "Expires after",
        value: "90d",
        hint: "A duration such as 12h or 90d, or never",
      },
      quotaField("none"),
      {
        name: "isCertificate",
        label: "No secret: grant these permissions to the certificate with this name",
        kind: "checkbox",
        value: false,
      },
    ],
    preview: (values) => previewGrants(values, roles),
    command: (values) =>
      command(
        "token",
        "create",
        values.name || "NAME",
        ...options(values),
        ...(values.isCertificate ? ["--for-certificate"] : []),
      ),
    run: async ({ name, roles: selected, grants, expires, quota, isCertificate }) => {
      const issued = await createToken({
        name,
        roles: selected,
        grants: parseGrants(grants),
        lifetime_ms: parseDuration(expires),
        is_certificate: isCertificate,
        quota_bytes: parseSize(quota),
      });
      onChange();
      return issued.token
        ? secretResult(name, issued.token)
        : `The certificate ${name} now has these permissions.`;
    },
  });
}

function change({ name, roles: assigned, grants }, roles, onChange) {
  openActionDialog({
    title: `Change ${name}`,
    label: "Change",
    description:
      "The change applies immediately on every node. Running operations that are no longer permitted end.",
    fields: [
      rolesField(roles, assigned),
      grantField(grants.join("\n")),
      {
        name: "expires",
        label: "Expires after",
        hint: "A duration from now such as 90d, or never. Default: unchanged.",
      },
      quotaField("unchanged"),
    ],
    preview: (values) => previewGrants(values, roles),
    command: (values) => command("token", "change", name, ...options(values)),
    run: async (values) => {
      const lifetime_ms = values.expires ? parseDuration(values.expires) : undefined;
      await request("PUT", path`/tokens/${name}`, {
        body: {
          roles: values.roles,
          grants: parseGrants(values.grants),
          lifetime_ms,
          quota_bytes: parseSize(values.quota),
        },
      });
      onChange();
      return `${name} is changed.`;
    },
  });
}

function rotate({ name }, onChange) {
  openActionDialog({
    title: `Give ${name} a new secret`,
    label: "Rotate",
    description: "Its permissions do not change. The new secret is shown only once.",
    fields: [
      {
        name: "overlap",
        label: "Keep the old secret valid for",
        value: "1d",
        hint: "Time to update all clients. With 0s it expires immediately.",
      },
    ],
    command: ({ overlap }) => command("token", "rotate", name, "--overlap", overlap || "1d"),
    run: async ({ overlap }) => {
      const overlap_ms = parseDuration(overlap || "1d");
      const issued = await request("POST", path`/tokens/${name}/rotate`, { body: { overlap_ms } });
      onChange();
      return secretResult(name, issued.token);
    },
  });
}

function revoke({ name, kind }, onChange) {
  openActionDialog({
    title: `Revoke ${name}`,
    label: "Revoke",
    danger: true,
    description: `This ${kind} loses all permissions, and its connections are closed. This cannot be undone.`,
    command: () => command("token", "revoke", name),
    run: async () => {
      const { revoked } = await request("DELETE", path`/tokens/${name}`);
      onChange();
      return revoked ? `${name} is revoked.` : `${name} was already revoked.`;
    },
  });
}

/** The final page of a dialog, which shows the secret once. */
const secretResult = (name, text) => ({
  title: `The token ${name}`,
  description: "Save it now. It cannot be shown again.",
  secret: text,
});
