"""Schedules that stand in files of nodes, and which of them is in force.

Each node tells what its own files say, entry by entry, and only what has changed since. A node that
starts again with an old file changes nothing, and nodes with different files do not take turns:

- An entry is in force once its file has changed, or when no file says what is in force.
- A node that is new to a schedule which others have follows them, whatever its file says.
- The schedule goes with the last entry. A node that leaves the cluster takes nothing along.

Deciding code: never raises for bad input.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.schedules import state as schedule_state
from pubsub.apply import Apply
from pubsub.arguments import malformed
from pubsub.rejection import Rejection
from pubsub.topics import validate_name

SET: Final = "set"
SAME: Final = "same"
KEPT: Final = "kept"  # another file says what is in force
REMOVED: Final = "removed"


_UNSETTLED: Final = """
SELECT mine.name FROM schedule_files mine JOIN schedules USING (name) WHERE mine.node = ?
AND NOT EXISTS (
    SELECT 1 FROM schedule_files any
    WHERE any.name = mine.name AND any.definition = schedules.definition
)
"""
"""Schedules of a node for which no file says any more what is in force."""


class Change(NamedTuple):
    """What a node has to tell of one schedule."""

    name: str
    definition: dict[str, Any] | None  # None: its files have it no more


def declare(
    apply: Apply,
    node: Any,
    name: Any,
    definition: Any,
    slot_ms: Any = None,
    due_ms: Any = None,
    shown_ms: Any = None,
) -> str | Rejection:
    """`schedule.declare [node, name, definition | nil, slot_ms, due_ms, shown_ms]` -> "set",
    "same", "kept" or "removed": what the files of a node say of a schedule, nil: nothing more."""
    if problem := validate_name(node, "node") or validate_name(name, "name"):
        return malformed(problem)
    connection = apply.connection
    said = schedule_state.in_files(connection, name)
    if definition is None:
        return _forget(apply, node, name, said)
    packed = msgpack.packb(definition)
    known = schedule_state.find(connection, name)
    in_force = None if known is None else msgpack.packb(known.definition)
    verdict = SAME if packed == in_force else KEPT
    if packed != in_force and _counts(node, packed, in_force, said):
        stored = schedule_state.store(apply, name, definition, slot_ms, due_ms, shown_ms)
        if isinstance(stored, Rejection):
            return stored
        verdict = SET
    connection.execute(
        "INSERT OR REPLACE INTO schedule_files VALUES(?, ?, ?)", (name, node, packed)
    )
    return verdict


def changes(
    connection: apsw.Connection, node: str, wanted: Mapping[str, dict[str, Any]], is_whole: bool
) -> list[Change]:
    """What the cluster does not know yet of the files of a node, or has forgotten. If they could
    not all be read, what is missing may be in the others."""
    rows: Iterable[Any] = connection.execute(
        "SELECT name, definition FROM schedule_files WHERE node = ? ORDER BY name", (node,)
    )
    known = dict(rows)
    unsettled = {name for (name,) in connection.execute(_UNSETTLED, (node,))}
    found = [
        Change(name, definition)
        for name, definition in wanted.items()
        if name in unsettled or known.get(name) != msgpack.packb(definition)
    ]
    gone = [name for name in known if name not in wanted] if is_whole else []
    return found + [Change(name, None) for name in gone]


def differing(connection: apsw.Connection) -> list[list[str]]:
    """`[[name, node], ...]`: files that say something else than what is in force."""
    rows: Iterable[Any] = connection.execute(
        "SELECT name, node FROM schedule_files files JOIN schedules USING (name)"
        " WHERE schedules.definition != files.definition ORDER BY name, node"
    )
    return [list(row) for row in rows]


def forget_node(connection: apsw.Connection, node: str) -> None:
    """A member is gone: nobody has changed a file, so its schedules stay."""
    connection.execute("DELETE FROM schedule_files WHERE node = ?", (node,))


def has_any(connection: apsw.Connection, node: str) -> bool:
    """Whether the cluster knows something of the files of a node."""
    found = connection.execute("SELECT 1 FROM schedule_files WHERE node = ? LIMIT 1", (node,)).get
    return found is not None


def _counts(node: str, packed: bytes, in_force: bytes | None, said: Mapping[str, bytes]) -> bool:
    has_changed = node in said and said[node] != packed
    return has_changed or not any(definition == in_force for definition in said.values())


def _forget(apply: Apply, node: str, name: str, said: Mapping[str, bytes]) -> str:
    if node not in said:
        return SAME
    apply.connection.execute("DELETE FROM schedule_files WHERE name = ? AND node = ?", (name, node))
    if len(said) > 1:
        return KEPT
    schedule_state.delete(apply.connection, name)
    return REMOVED
