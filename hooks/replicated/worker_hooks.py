"""The handlers that external workers have deployed, and the principals that own them.

Their settings (*policies*) are in `registrations`, like those of the nodes' handlers. But a
worker's handler stays registered while nothing runs it, so its events wait. Workers and nodes share
one namespace, and this module decides when a node may take over a worker's name.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.configuration.definition import group_name
from hooks.replicated.registration_report import ReportedHandler
from pubsub.apply import Apply
from pubsub.group_state.group_tables import load_group
from tremula.values.rejection import Rejection

SINCE: Final = 13  # entry version
MODULES_SINCE: Final = 17

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS worker_hooks(
    name TEXT PRIMARY KEY,
    owner TEXT NOT NULL,             -- the principal of its workers
    key_prefixes BLOB NOT NULL,      -- msgpack [prefix, ...]
    is_reserved INTEGER NOT NULL,
    is_released INTEGER NOT NULL,
    withdrawn_token INTEGER          -- its group's fencing token when its last worker stopped
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS hook_modules(
    name TEXT NOT NULL,
    module TEXT NOT NULL,            -- it has had the name, so a rollback may return there
    PRIMARY KEY(name, module)
) STRICT, WITHOUT ROWID;
"""


class WorkerHook(NamedTuple):
    """A handler that belongs to workers."""

    name: str
    owner: str
    pattern: str  # of its active policy
    key_prefixes: tuple[str, ...]  # see `HandlerDefinition.key_prefixes`
    is_reserved: bool  # its owner was granted this name explicitly
    is_released: bool  # another principal or the nodes may take it over
    withdrawn_token: int | None = None  # see `is_withdrawn`


def find(connection: apsw.Connection, name: str) -> WorkerHook | None:
    row: Any = connection.execute(
        "SELECT owner, policy, key_prefixes, is_reserved, is_released, withdrawn_token"
        " FROM worker_hooks JOIN hooks USING(name) WHERE name = ?",
        (name,),
    ).fetchone()
    if row is None:
        return None
    owner, policy, key_prefixes, is_reserved, is_released, withdrawn_token = row
    return WorkerHook(
        name=name,
        owner=owner,
        pattern=msgpack.unpackb(policy)["pattern"],
        key_prefixes=tuple(msgpack.unpackb(key_prefixes)),
        is_reserved=bool(is_reserved),
        is_released=bool(is_released),
        withdrawn_token=withdrawn_token,
    )


def owner_of(connection: apsw.Connection, name: str) -> str | None:
    """Return the principal of a handler's workers, or None if it has none."""
    query = "SELECT owner FROM worker_hooks WHERE name = ?"
    owner: str | None = connection.execute(query, (name,)).get
    return owner


def owners(connection: apsw.Connection) -> dict[str, str]:
    """Return the owner of each deployed handler, in the order of the names."""
    rows: Iterable[Any] = connection.execute("SELECT name, owner FROM worker_hooks ORDER BY 1")
    return dict(rows)


def has_workers(connection: apsw.Connection, name: str) -> bool:
    """Return whether a handler's group has a member."""
    query = "SELECT 1 FROM group_members JOIN consumer_groups ON id = group_id WHERE name = ?"
    return connection.execute(f"{query} LIMIT 1", (group_name(name),)).get is not None


def is_withdrawn(connection: apsw.Connection, name: str) -> bool:
    """Return whether a handler's last worker has stopped cleanly, and none has come since.

    A worker that joins increases the group's fencing token, so an unchanged token proves this.
    """
    found = find(connection, name)
    group = load_group(connection, group_name(name))
    return found is not None and group is not None and found.withdrawn_token == group.token


def refuse_with_workers(connection: apsw.Connection, name: str) -> Rejection | None:
    """Refuse to forget or release a handler that a worker still runs."""
    if find(connection, name) is None or not has_workers(connection, name):
        return None
    return Rejection("handler_in_use", f'a worker runs handler "{name}": stop it first')


def excludes_nodes(connection: apsw.Connection, name: str, pattern: str | None) -> bool:
    """Return whether a node's handler must leave its name to the workers.

    A worker for jobs may import a module whose hooks are meant for the nodes, and start first. So
    the nodes take over a hook of the same name and pattern, unless a grant has reserved the name.
    """
    found = find(connection, name)
    if found is None or (found.is_released and pattern is not None):
        return False
    return found.is_reserved or found.pattern != pattern


def pass_to_node(apply: Apply, reported: list[ReportedHandler]) -> list[ReportedHandler]:
    """Return the handlers that a node may register, and take their names from the workers."""
    if apply.version < SINCE:
        return reported
    connection = apply.connection
    allowed = []
    for item in reported:
        pattern = None if item.policy is None else item.policy["pattern"]
        if not excludes_nodes(connection, item.name, pattern):
            delete(connection, item.name)
            allowed.append(item)
    return allowed


def store(connection: apsw.Connection, hook: WorkerHook) -> None:
    name, owner, _, key_prefixes, is_reserved, is_released, withdrawn_token = hook
    connection.execute(
        "INSERT OR REPLACE INTO worker_hooks VALUES(?, ?, ?, ?, ?, ?)",
        (name, owner, msgpack.packb(key_prefixes), is_reserved, is_released, withdrawn_token),
    )


def modules_of(connection: apsw.Connection, name: str) -> list[str]:
    """Return the modules that have had a name. Older entries have recorded none."""
    rows = connection.execute("SELECT module FROM hook_modules WHERE name = ?", (name,))
    return [module for (module,) in rows]


def store_modules(connection: apsw.Connection, name: str, modules: Iterable[str]) -> None:
    connection.execute("DELETE FROM hook_modules WHERE name = ?", (name,))
    query = "INSERT OR IGNORE INTO hook_modules VALUES(?, ?)"
    connection.executemany(query, [(name, module) for module in modules])


def delete(connection: apsw.Connection, name: str) -> None:
    store_modules(connection, name, ())
    connection.execute("DELETE FROM worker_hooks WHERE name = ?", (name,))
