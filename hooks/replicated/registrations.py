"""The tables of registered handlers and their policies. `registering` has the operations.

A *policy* is a handler's settings without its code. `hook_nodes` has the policy that each node
declares, and `hooks` has the one that is active for the whole cluster.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.replicated import deploys, policies, worker_hooks
from tremula.limits.events import EFFECT_HOPS_MAX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS hook_state(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    changes INTEGER NOT NULL         -- incremented on every change to these tables
) STRICT;
INSERT OR IGNORE INTO hook_state VALUES(0, 0);
CREATE TABLE IF NOT EXISTS hooks(
    name TEXT PRIMARY KEY,
    version INTEGER NOT NULL,        -- of the active policy
    policy BLOB NOT NULL,            -- msgpack map, keys in order
    scope TEXT NOT NULL,             -- copied from the policy, or 'on_demand' (see ON_DEMAND)
    enabled INTEGER NOT NULL,
    disabled_reason TEXT,
    removed INTEGER NOT NULL,        -- no node reports it any more
    revision INTEGER NOT NULL        -- of the event that made the policy active
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS hooks_resident ON hooks(name) WHERE scope != 'on_demand';
CREATE TABLE IF NOT EXISTS hook_nodes(
    node TEXT NOT NULL,
    name TEXT NOT NULL,              -- of a handler, or of what a node could not load
    policy BLOB,                     -- the node's own policy; NULL if it could not load one
    problem TEXT,                    -- why it does not run there
    PRIMARY KEY(node, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS hook_nodes_by_name ON hook_nodes(name, node);
CREATE TABLE IF NOT EXISTS hook_members(
    node TEXT PRIMARY KEY            -- a node that has registered its handlers, even if it has none
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS hook_enablings(
    name TEXT PRIMARY KEY,           -- a handler that was disabled and enabled again
    revision INTEGER NOT NULL        -- at which that last happened (see pauses.py)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS hook_deleted AFTER DELETE ON hooks BEGIN
    DELETE FROM hook_enablings WHERE name = old.name;
END;
"""

FORGOTTEN_SINCE: Final = 4
"""The first entry version in which removing a node also deletes its registrations."""

WEBHOOKS_SINCE: Final = 9
"""The first entry version with webhooks that are created through the API. These handlers are
defined by the table `endpoints`, not by a node."""
WEBHOOK_POLICY_SINCE: Final = 10
"""The first entry version in which a node's report cannot change such a handler's policy."""
WEBHOOK_NAMES_SINCE: Final = 11
"""The first entry version in which a handler from a file cannot replace any such handler."""
WEBHOOK_TYPE: Final = HandlerType.WEBHOOK.value
"""The registered type of cluster-defined handlers. No other handler has ever used it."""

ON_DEMAND: Final = "on_demand"
"""The stored scope of a webhook that runs on some node while its group is awake. No node reports
it. All other handlers are *resident*: each is always loaded on every node that has its code."""
RESIDENT_SQL: Final = (
    f"(SELECT * FROM hooks INDEXED BY hooks_resident WHERE scope != '{ON_DEMAND}')"
)

REGISTERED: Final = "registered"  # new, changed or restored: this node's policy is active
SAME: Final = "same"
KEPT: Final = "kept"  # a different policy stays active


class NodeReport(NamedTuple):
    """One node's report about a handler."""

    same: bool  # the node has the active policy
    problem: str | None  # why it does not run there


@dataclass(frozen=True, slots=True, kw_only=True)
class Registration:
    """A registered handler."""

    name: str
    version: int
    policy: Mapping[str, Any]  # the active one
    enabled: bool
    disabled_reason: str | None
    removed: bool  # no node has it any more, or it was renamed
    revision: int  # the event that activated the policy
    nodes: Mapping[str, NodeReport]  # the nodes that have it, by name
    is_on_demand: bool = False  # see ON_DEMAND
    renamed_to: str | None = None  # the handler that has taken over its position
    former_jobs: deploys.JobRoute | None = None  # to finish before it reads events again
    worker_hook: worker_hooks.WorkerHook | None = None  # if it runs in workers

    def definition(self, local: HandlerDefinition | None = None) -> HandlerDefinition:
        """Return the active definition; see `HandlerDefinition.from_policy`."""
        active = HandlerDefinition.from_policy(self.policy, local)
        hook = self.worker_hook
        return active if hook is None else replace(active, key_prefixes=hook.key_prefixes)


class LoadProblem(NamedTuple):
    """An item that a node could not load and that is not a registered handler."""

    node: str
    name: str  # the handler, module or file
    problem: str


class StoredHandler(NamedTuple):
    """A row of the `hooks` table."""

    name: str
    version: int
    policy: bytes
    scope: str
    enabled: int
    disabled_reason: str | None
    removed: int
    revision: int

    @property
    def is_webhook(self) -> bool:
        """Whether the active policy is that of a webhook which was created through the API."""
        return bool(msgpack.unpackb(self.policy).get("type") == WEBHOOK_TYPE)


def change_count(connection: apsw.Connection) -> int:
    """Return a counter that increases with each registration or setting change, for polling."""
    return int(connection.execute("SELECT changes FROM hook_state").get)


def load(
    connection: apsw.Connection, names: Iterable[str] | None = None
) -> dict[str, Registration]:
    """Return the named handlers or all, including removed ones. There may be many thousands."""
    if names is None:
        names = [name for (name,) in connection.execute("SELECT name FROM hooks ORDER BY name")]
    stored = [row for name in names if (row := find(connection, name)) is not None]
    found: dict[str, Registration] = {}
    for row in stored:
        reports: Iterable[Any] = connection.execute(
            "SELECT node, policy, problem FROM hook_nodes WHERE name = ? ORDER BY node", (row.name,)
        )
        policy = msgpack.unpackb(row.policy)
        renamed_to = deploys.renamed_to(connection, row.name)
        found[row.name] = Registration(
            name=row.name,
            version=row.version,
            policy=policy,
            enabled=bool(row.enabled),
            disabled_reason=row.disabled_reason,
            removed=bool(row.removed) or renamed_to is not None,
            revision=row.revision,
            is_on_demand=row.scope == ON_DEMAND,
            worker_hook=worker_hooks.find(connection, row.name),
            renamed_to=renamed_to,
            former_jobs=deploys.former_jobs(connection, row.name),
            nodes={
                node: NodeReport(
                    packed is not None and policies.agrees(packed, row.policy), problem
                )
                for node, packed, problem in reports
            },
        )
    return found


def load_resident(connection: apsw.Connection) -> dict[str, Registration]:
    """Return the resident handlers by name, including removed ones."""
    return load(connection, resident_names(connection))


def resident_names(connection: apsw.Connection) -> list[str]:
    """Return the names of the resident handlers, including removed ones."""
    return [name for (name,) in connection.execute(f"SELECT name FROM {RESIDENT_SQL} ORDER BY 1")]


def reported_by(connection: apsw.Connection, node: str) -> list[str]:
    """Return the names of the resident handlers that a node has."""
    query = f"SELECT name FROM hook_nodes JOIN {RESIDENT_SQL} USING(name) WHERE node = ? ORDER BY 1"
    return [name for (name,) in connection.execute(query, (node,))]


def load_problems(connection: apsw.Connection) -> list[LoadProblem]:
    """Return the load errors of modules and files whose handlers are unknown."""
    rows = connection.execute(
        "SELECT node, name, problem FROM hook_nodes AS n WHERE problem IS NOT NULL"
        " AND NOT EXISTS (SELECT 1 FROM hooks AS h WHERE h.name = n.name) ORDER BY node, name"
    )
    return [LoadProblem(*row) for row in rows]


def record_change(connection: apsw.Connection) -> None:
    """Increment the `changes` counter, so that its pollers reload."""
    connection.execute("UPDATE hook_state SET changes = changes + 1")


def concerns_residents(connection: apsw.Connection, name: str) -> bool:
    """Return whether a handler is resident, or may be named in the `after` of one that is.

    Changes of any other need no `record_change`, which makes each node reread all of them.
    """
    query = f"SELECT 1 FROM {RESIDENT_SQL} WHERE name = ? OR instr(policy, ?) LIMIT 1"
    return bool(connection.execute(query, (name, msgpack.packb(name))).get)


def find(connection: apsw.Connection, name: str) -> StoredHandler | None:
    """Return the stored row of a registered handler, or None."""
    row = connection.execute("SELECT * FROM hooks WHERE name = ?", (name,)).fetchone()
    return None if row is None else StoredHandler(*row)


def hop_limit(connection: apsw.Connection, name: str) -> int:
    """Return the `max_hops` of a handler's active policy, or the default."""
    handler = find(connection, name)
    declared = msgpack.unpackb(handler.policy).get("max_hops") if handler else None
    return max(declared, EFFECT_HOPS_MAX) if type(declared) is int else EFFECT_HOPS_MAX
