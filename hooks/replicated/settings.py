"""Cluster-wide hook settings, which take precedence over any node's configuration file.

    hook.settings [values]          an operator sets them
    hook.settings [values, node]    a node reports all values in its configuration file

The first node to report a setting decides its value, until an operator sets it. A node with a
different value is listed by `differing` and uses the cluster's. Operations are deterministic and
never raise on bad input.
"""

from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.limits import PUBLISH_TOPICS_BYTES_MAX, PUBLISH_TOPICS_MAX
from pubsub.apply import Apply
from tremula.events.event import SYSTEM_SETTINGS_CHANGED, expand_meta
from tremula.events.topics import validate_name, validate_pattern
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS hook_settings(
    name TEXT PRIMARY KEY,
    value BLOB NOT NULL              -- msgpack
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS hook_node_settings(
    node TEXT NOT NULL,
    name TEXT NOT NULL,
    value BLOB NOT NULL,             -- msgpack: the value in the node's configuration file
    PRIMARY KEY(node, name)
) STRICT, WITHOUT ROWID;
"""

PUBLISH_TOPICS: Final = "publish_topics"

SET: Final = "set"
SAME: Final = "same"
KEPT: Final = "kept"  # the node's configuration has a different value


class DifferingSetting(NamedTuple):
    """A setting for which a node's configuration file has a different value."""

    node: str
    name: str
    value: Any


def publish_topics(connection: apsw.Connection) -> tuple[str, ...]:
    """Return the patterns of the topics that reach handlers. Empty means all topics."""
    return tuple(load(connection)[PUBLISH_TOPICS])


def load(connection: apsw.Connection) -> dict[str, Any]:
    """Return the active value of every setting."""
    rows = connection.execute("SELECT name, value FROM hook_settings ORDER BY name")
    known = {name: msgpack.unpackb(value) for name, value in rows}
    return {PUBLISH_TOPICS: known.get(PUBLISH_TOPICS, [])}


def differing(connection: apsw.Connection) -> list[DifferingSetting]:
    """Return the nodes' configured values that differ from the cluster's, by node and name."""
    active = load(connection)
    rows = connection.execute(
        "SELECT node, name, value FROM hook_node_settings ORDER BY node, name"
    )
    configured = [
        DifferingSetting(node, name, msgpack.unpackb(value)) for node, name, value in rows
    ]
    return [item for item in configured if active.get(item.name) != item.value]


def change(apply: Apply, values: Any, node: Any = None) -> list[list[Any]] | Rejection:
    """Set `values`, or record them as the configuration of `node`.

    Returns `[[name, active value, "set" | "same" | "kept"], ...]`, by name.
    """
    parsed = _parse(values)
    if isinstance(parsed, Rejection):
        return parsed
    connection = apply.connection
    if node is not None:
        problem = validate_name(node, "node")
        if problem:
            return Rejection("malformed", problem)
        forget_node(connection, node)
        connection.executemany(
            "INSERT INTO hook_node_settings VALUES(?, ?, ?)",
            [(node, name, msgpack.packb(value)) for name, value in parsed.items()],
        )
    before = load(connection)
    decided = {name for (name,) in connection.execute("SELECT name FROM hook_settings")}
    results: list[list[Any]] = []
    for name, value in parsed.items():
        if node is not None and name in decided:
            results.append([name, before[name], SAME if before[name] == value else KEPT])
            continue
        connection.execute(
            "INSERT OR REPLACE INTO hook_settings VALUES(?, ?)", (name, msgpack.packb(value))
        )
        results.append([name, value, SAME if before[name] == value else SET])
        if before[name] != value:
            data = (name, value, expand_meta(apply.meta)[0])
            apply.emit(SYSTEM_SETTINGS_CHANGED, None, data, apply.meta)
    connection.execute("UPDATE hook_state SET changes = changes + 1")
    return results


def forget_node(connection: apsw.Connection, node: str) -> None:
    """Delete the values recorded from a node's configuration file."""
    connection.execute("DELETE FROM hook_node_settings WHERE node = ?", (node,))


def _read_topics(value: Any) -> list[str] | str:
    if not isinstance(value, list | tuple) or len(value) > PUBLISH_TOPICS_MAX:
        return f"{PUBLISH_TOPICS}: expected a list of at most {PUBLISH_TOPICS_MAX} patterns"
    for pattern in value:
        problem = validate_pattern(pattern)
        if problem:
            return f"{PUBLISH_TOPICS}: {problem}"
    if sum(len(pattern.encode()) for pattern in value) > PUBLISH_TOPICS_BYTES_MAX:
        return f"{PUBLISH_TOPICS}: at most {PUBLISH_TOPICS_BYTES_MAX} bytes of patterns"
    return sorted(dict.fromkeys(value))


def _parse(values: Any) -> dict[str, Any] | Rejection:
    """Validate the settings, and return them by name."""
    if not isinstance(values, dict):
        return Rejection("malformed", "settings: expected a map")
    topics = _read_topics(values.get(PUBLISH_TOPICS, []))
    if isinstance(topics, str):
        return Rejection("malformed", topics)
    if any(name != PUBLISH_TOPICS for name in values):
        return Rejection("malformed", f"settings: expected only {PUBLISH_TOPICS}")
    return {PUBLISH_TOPICS: topics} if values else {}
