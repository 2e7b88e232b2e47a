// The leases screen: leases with their remaining time, and the keys of one.

import { openActionDialog } from "../actions.js";
import { request, get, getIfExists, path } from "../api.js";
import { h } from "../dom.js";
import { card, detailCard, inline, remark } from "../layout.js";
import {
  actionButton,
  commandLine,
  detailHeader,
  emptyState,
  definitionList,
  screenLayout,
  table,
} from "../components.js";
import { can, principal } from "../identity.js";
import { PagedList } from "../lists.js";
import { command, count, duration, number } from "../text.js";
import { screenUrl } from "../view.js";

const POLL_MS = 2_000;
const PAGE_SIZE = 50;
const ID_PATTERN = /^[0-9a-f]{1,16}$/i;

export function leases(view) {
  const list = new PagedList(view, "leases", (lease) => lease.id);
  const state = { page: null, lease: null, problem: null };

  const load = async (parameters, update, options) => {
    const id = parameters.get("lease");
    update.page = await fetchPage(list, options);
    update.lease = id && ((await getIfExists(path`/leases/${id}`, options)) ?? { id });
  };

  const draw = () =>
    view.show(
      screenLayout({
        title: "Leases",
        problem: state.problem,
        list:
          state.page &&
          card(
            list.render(state.page, {
              hint: "Exact id",
              table: (rows) => leaseTable(view, rows, state.lease?.id),
              empty: emptyState("No leases.", commandLine(command("lease", "grant", "10s"))),
            }),
            commandLine(command("lease", "list")),
          ),
        detail: state.lease && detail(view, state.lease, refresh),
      }),
    );

  const refresh = view.poll(POLL_MS, state, load, draw);
  view.onNavigate(refresh);
  draw();
}

async function fetchPage({ search, after }, options) {
  if (search) {
    const lease = ID_PATTERN.test(search) && (await getIfExists(path`/leases/${search}`, options));
    return { rows: lease ? [lease] : [], hasMore: false };
  }
  const page = await get("/leases", { after, limit: PAGE_SIZE }, options);
  return { rows: page.leases, hasMore: page.more };
}

function leaseTable(view, rows, selected) {
  return table(
    [
      ["id", (lease) => lease.id, "mono tight"],
      ["TTL", (lease) => duration(lease.ttl_ms), "number"],
      ["remaining", (lease) => duration(lease.remaining_ms), "number"],
      ["keys", (lease) => number(lease.key_count), "number"],
      ["owner", (lease) => lease.owner ?? "–", "breaks wide secondary"],
    ],
    rows,
    {
      key: (lease) => lease.id,
      selected,
      label: "Leases",
      href: (lease) => view.link({ lease: lease.id }),
    },
  );
}

function detail(view, lease, onChange) {
  const { id, keys } = lease;
  const list = new PagedList(view, "keys", String, "keys_");
  const isOwn = lease.owner === principal() && can("leases.use");
  const keyLink = (key) => h("a", { href: screenUrl("keys", { key }) }, key);
  return detailCard(
    { key: `lease ${id}`, label: `Lease ${id}` },
    detailHeader(h("code", {}, id), view.link({ lease: null })),
    keys
      ? [
          definitionList([
            ["TTL", duration(lease.ttl_ms)],
            ["remaining", duration(lease.remaining_ms)],
            ["owner", lease.owner],
            ["keys", number(lease.key_count)],
          ]),
          list.render(
            list.slice(keys, (key) => [key]),
            {
              hint: "Key",
              table: (rows) =>
                table([["key", keyLink, "mono breaks"]], rows, {
                  key: String,
                  label: `Keys of lease ${id}`,
                }),
            },
          ),
          keys.length < lease.key_count &&
            remark(
              `${count(lease.key_count - keys.length, "key")} may not be read with this token.`,
            ),
          inline(
            actionButton(
              "Revoke …",
              isOwn ? [] : ["leases.manage"],
              () => revoke(lease, onChange),
              "danger",
            ),
          ),
        ]
      : remark("This lease has expired or was revoked."),
    commandLine(command("lease", "show", id)),
  );
}

function revoke({ id, key_count: keyCount }, onChange) {
  openActionDialog({
    title: `Revoke lease ${id}`,
    label: "Revoke",
    danger: true,
    description: `This deletes ${count(keyCount, "key")}. The holder notices at its next renewal.`,
    command: () => command("lease", "revoke", id),
    run: async () => {
      const { deleted } = await request("DELETE", path`/leases/${id}`);
      onChange();
      return `Revoked lease ${id} and deleted ${count(deleted, "key")}.`;
    },
  });
}
