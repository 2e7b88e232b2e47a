"""Turn nodes' reports about themselves, and the leader's about their health, into events.

A node retries a report until it knows that it was applied, so reports are numbered. Within one run
of a node, a report that is not newer than the last one is ignored. Health is a state, and only a
change emits an event. Operations are deterministic and never raise on bad input.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from tremula.events.event import (
    AUDIT_CHANGED,
    AUDIT_COMMANDS_RAN,
    AUDIT_REFUSED,
    SYSTEM_CONFIG_RELOADED,
    SYSTEM_HEALTH_CHANGED,
    SYSTEM_NODE_STARTED,
    SYSTEM_NODE_STOPPED,
    SYSTEM_SNAPSHOT_CREATED,
    SYSTEM_SNAPSHOT_INSTALLED,
    SYSTEM_STATE_REPAIRED,
    VETO_OVERRIDDEN,
)
from tremula.limits.events import (
    NAME_BYTES_MAX,
    REPORT_TEXT_BYTES_MAX,
    REPORT_TEXTS_MAX,
    REPORTING_NODES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

HEALTHY: Final = "healthy"
UNREACHABLE: Final = "unreachable"
STATES: Final = (HEALTHY, UNREACHABLE)

AUDITED_SINCE: Final = 8
"""The first entry version with audit events."""

VETOED_SINCE: Final = 9
"""The first entry version with veto rules."""

REPAIRS_SINCE: Final = 13
"""The first entry version with an event for the repair of a state."""

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS node_reports(
    node TEXT PRIMARY KEY,
    start INTEGER NOT NULL,          -- a random id that the node chose at startup
    number INTEGER NOT NULL          -- of its newest report since then
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS node_health(
    node TEXT PRIMARY KEY,           -- a node without a row is healthy
    state TEXT NOT NULL
) STRICT, WITHOUT ROWID;
"""


def report(
    apply: Apply, code: Any, node: Any, start: Any, number: Any, data: Any
) -> int | Rejection:
    """`system.report [code, node, start, number, data]` -> the event's revision, 0 for a repeat.

    `code` identifies the system topic. `start` is a random id of the node's current run, and
    `number` counts the reports of that run. `data` has the event's items without the node's name,
    and `_SHAPES` has a check for each item.
    """
    shape = _SHAPES.get(code) if code.__class__ is int else None
    if shape is None or apply.version < _SINCE.get(code, 0):
        return malformed("system.report: nodes cannot report events with this code")
    if not _is_name(node) or not is_count(start) or not is_count(number, 1):
        return malformed("system.report: expected a node, a start id and a positive number")
    if not isinstance(data, list | tuple) or len(data) != len(shape):
        return malformed(f"system.report: expected {len(shape)} data items")
    if not all(is_valid(item) for is_valid, item in zip(shape, data, strict=True)):
        return malformed("system.report: an item of data has a wrong type or is too large")
    connection = apply.connection
    known = connection.execute("SELECT start, number FROM node_reports WHERE node = ?", (node,)).get
    if known is None and _count(connection, "node_reports") >= REPORTING_NODES_MAX:
        return Rejection("limit_exceeded", f"at most {REPORTING_NODES_MAX} nodes report")
    if known is not None:
        known_start, last_number = known
        if start == known_start and number <= last_number:
            return 0
    connection.execute("INSERT OR REPLACE INTO node_reports VALUES(?, ?, ?)", (node, start, number))
    event_data = tuple(data) if code == VETO_OVERRIDDEN else (node, *data)
    return apply.emit(code, None, event_data, apply.meta)


def health(apply: Apply, node: Any, state: Any, reason: Any = None) -> int | Rejection:
    """`health.report [node, state, reason]` -> the event's revision, 0 when nothing changed."""
    if not _is_name(node) or state not in STATES or not _is_optional_text(reason):
        return malformed("health.report: expected a node, a state and a reason")
    connection = apply.connection
    previous = state_of(connection, node)
    if state == previous:
        return 0
    if state == HEALTHY:
        connection.execute("DELETE FROM node_health WHERE node = ?", (node,))
    elif _count(connection, "node_health") >= REPORTING_NODES_MAX:
        return Rejection("limit_exceeded", f"at most {REPORTING_NODES_MAX} nodes are reported")
    else:
        connection.execute("INSERT OR REPLACE INTO node_health VALUES(?, ?)", (node, state))
    return apply.emit(SYSTEM_HEALTH_CHANGED, None, (node, previous, state, reason), apply.meta)


def unhealthy(connection: apsw.Connection) -> dict[str, str]:
    """Return the state of each node that is not healthy."""
    rows: Iterable[Any] = connection.execute("SELECT node, state FROM node_health ORDER BY node")
    return dict(rows)


def state_of(connection: apsw.Connection, node: str) -> str:
    """Return a node's last reported health state."""
    state = connection.execute("SELECT state FROM node_health WHERE node = ?", (node,)).get
    return HEALTHY if state is None else str(state)


def forget(connection: apsw.Connection, node: str) -> None:
    """Delete the report number and health state of a node that left the cluster."""
    connection.execute("DELETE FROM node_reports WHERE node = ?", (node,))
    connection.execute("DELETE FROM node_health WHERE node = ?", (node,))


def _count(connection: apsw.Connection, table: str) -> int:
    return int(connection.execute(f"SELECT count(*) FROM {table}").get)


def _is_name(value: Any) -> bool:
    return isinstance(value, str) and 0 < len(value.encode()) <= NAME_BYTES_MAX


def _is_text(value: Any) -> bool:
    return isinstance(value, str) and len(value.encode()) <= REPORT_TEXT_BYTES_MAX


def _is_optional_text(value: Any) -> bool:
    return value is None or _is_text(value)


def _are_texts(value: Any) -> bool:
    return (
        isinstance(value, list | tuple)
        and len(value) <= REPORT_TEXTS_MAX
        and all(map(_is_text, value))
    )


def _is_flag(value: Any) -> bool:
    return isinstance(value, bool)


_SHAPES: Final[Mapping[int, tuple[Callable[[Any], bool], ...]]] = {
    SYSTEM_SNAPSHOT_CREATED: (is_count, is_count, is_count),
    SYSTEM_SNAPSHOT_INSTALLED: (is_count, is_count, is_count, _is_optional_text),
    SYSTEM_STATE_REPAIRED: (_is_text, _is_text),
    SYSTEM_NODE_STARTED: (_is_text, _is_text),
    SYSTEM_NODE_STOPPED: (_is_optional_text,),
    SYSTEM_CONFIG_RELOADED: (_is_flag, _are_texts, _are_texts),
    AUDIT_CHANGED: (_is_text, _is_optional_text),
    AUDIT_REFUSED: (_is_optional_text, _is_optional_text, is_count),
    AUDIT_COMMANDS_RAN: (_is_optional_text, is_count, is_count),
    VETO_OVERRIDDEN: (_is_text, _is_text, _is_text),
}
_SINCE: Final[Mapping[int, int]] = {
    AUDIT_CHANGED: AUDITED_SINCE,
    AUDIT_REFUSED: AUDITED_SINCE,
    AUDIT_COMMANDS_RAN: AUDITED_SINCE,
    VETO_OVERRIDDEN: VETOED_SINCE,
    SYSTEM_STATE_REPAIRED: REPAIRS_SINCE,
}
"""The first entry version for each event that nodes did not report from the beginning."""
