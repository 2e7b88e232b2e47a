"""Decide which definition is active for a schedule that is defined in configuration files.

Each node declares the entries of its own files, and only those that changed. A node that restarts
with an old file changes nothing, and nodes with different files do not alternate:

- An entry becomes active when its file changes, or when no file has the active definition.
- A node that declares an existing schedule for the first time does not change it.
- A schedule is removed with its last entry. Removing a node does not remove its schedules.

Pure code that never raises for bad input.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.schedules import state as schedule_state
from pubsub.apply import Apply
from tremula.events.topics import validate_name
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

SET: Final = "set"
SAME: Final = "same"
KEPT: Final = "kept"  # another file has the active definition
REMOVED: Final = "removed"


_UNSETTLED: Final = """
SELECT mine.name FROM schedule_files mine JOIN schedules USING (name) WHERE mine.node = ?
AND NOT EXISTS (
    SELECT 1 FROM schedule_files any
    WHERE any.name = mine.name AND any.definition = schedules.definition
)
"""
"""A node's schedules whose active definition is no longer in any file."""


class ScheduleChange(NamedTuple):
    """A change to one schedule that a node has to declare."""

    name: str
    definition: dict[str, Any] | None  # None: removed from the node's files


def declare(
    apply: Apply,
    node: Any,
    name: Any,
    definition: Any,
    slot_ms: Any = None,
    due_ms: Any = None,
    local_ms: Any = None,
) -> str | Rejection:
    """Apply `schedule.declare [node, name, definition | nil, slot_ms, due_ms, shown_ms]`.

    A nil definition means that the node's files no longer have the schedule. Returns "set", "same",
    "kept" or "removed".
    """
    if problem := validate_name(node, "node") or validate_name(name, "name"):
        return malformed(problem)
    connection = apply.connection
    declared = schedule_state.in_files(connection, name)
    if definition is None:
        return _forget(apply, node, name, declared)
    if refused := schedule_state.reject_if_in_code(apply, name):
        return refused
    packed = msgpack.packb(definition)
    known = schedule_state.find(connection, name)
    active = None if known is None else msgpack.packb(known.definition)
    verdict = SAME if packed == active else KEPT
    if packed != active and _should_activate(node, packed, active, declared):
        stored = schedule_state.store(apply, name, definition, slot_ms, due_ms, local_ms)
        if isinstance(stored, Rejection):
            return stored
        verdict = SET
    connection.execute(
        "INSERT OR REPLACE INTO schedule_files VALUES(?, ?, ?)", (name, node, packed)
    )
    return verdict


def changes(
    connection: apsw.Connection, node: str, wanted: Mapping[str, dict[str, Any]], is_complete: bool
) -> list[ScheduleChange]:
    """Return the differences between a node's files and what it has declared.

    Unless all files were read (`is_complete`), a missing schedule does not count as removed.
    """
    rows: Iterable[Any] = connection.execute(
        "SELECT name, definition FROM schedule_files WHERE node = ? ORDER BY name", (node,)
    )
    known = dict(rows)
    unsettled = {name for (name,) in connection.execute(_UNSETTLED, (node,))}
    found = [
        ScheduleChange(name, definition)
        for name, definition in wanted.items()
        if name in unsettled or known.get(name) != msgpack.packb(definition)
    ]
    gone = [name for name in known if name not in wanted] if is_complete else []
    return found + [ScheduleChange(name, None) for name in gone]


def differing(connection: apsw.Connection) -> list[list[str]]:
    """Return `[[name, node], ...]` for the files that differ from the active definition."""
    rows: Iterable[Any] = connection.execute(
        "SELECT name, node FROM schedule_files files JOIN schedules USING (name)"
        " WHERE schedules.definition != files.definition ORDER BY name, node"
    )
    return [list(row) for row in rows]


def forget_node(connection: apsw.Connection, node: str) -> None:
    """Delete a removed member's declarations. Its schedules stay, since no file has changed."""
    connection.execute("DELETE FROM schedule_files WHERE node = ?", (node,))


def has_any(connection: apsw.Connection, node: str) -> bool:
    """Return whether the node has declared any schedule."""
    found = connection.execute("SELECT 1 FROM schedule_files WHERE node = ? LIMIT 1", (node,)).get
    return found is not None


def _should_activate(
    node: str, packed: bytes, active: bytes | None, declared: Mapping[str, bytes]
) -> bool:
    has_changed = node in declared and declared[node] != packed
    return has_changed or not any(definition == active for definition in declared.values())


def _forget(apply: Apply, node: str, name: str, declared: Mapping[str, bytes]) -> str:
    if node not in declared:
        return SAME
    apply.connection.execute("DELETE FROM schedule_files WHERE name = ? AND node = ?", (name, node))
    if len(declared) > 1:
        return KEPT
    schedule_state.delete(apply.connection, name)
    return REMOVED
