"""A minimal in-memory state machine for tests of consumer groups and the event log."""

from typing import Any

import apsw

from pubsub import groups, history, log, retention_rules, wall_clock
from pubsub.apply import Apply
from tremula.events.event import Meta
from tremula.values.rejection import Rejection

SCHEMA = """
CREATE TABLE kv(key TEXT PRIMARY KEY, value INTEGER, revision INTEGER) STRICT;
"""


class SmallMachine:
    """Applies one operation per entry. `put` emits an event, and `refuse` does not."""

    def __init__(self) -> None:
        self.connection = apsw.Connection(":memory:")
        modules = log, history, groups, retention_rules, wall_clock
        for schema in (*(each.SCHEMA for each in modules), SCHEMA):
            self.connection.execute(schema).fetchall()
        self._apply = Apply(self.connection, self._run)
        self.log_index = 0
        self.wall_ms = 0
        self.elapsed_ms = 0
        self.metas: list[Meta | None] = []  # the metadata of each applied put

    @property
    def revision(self) -> int:
        return self._apply.revision

    def do(self, operation: Any, *args: Any, meta: Meta | None = None) -> Any:
        """Apply one operation as one entry."""
        self.log_index += 1
        apply = self._apply
        apply.begin(self.log_index, self.wall_ms, self.elapsed_ms, apply.revision)
        apply.meta = meta
        first = apply.revision + 1
        with self.connection:
            result = operation(apply, *args)
            if apply.packed_events:
                count = apply.revision + 1 - first
                batch = log.Batch.from_packed(
                    first, self.log_index, apply.wall_ms, apply.packed_events, count
                )
                log.append(self.connection, batch)
        return result

    def publish(self, *keys: str, topic: str = "orders.created", meta: Meta | None = None) -> int:
        """Publish one event per key in one entry; returns the first revision."""

        def emit(apply: Apply) -> int:
            revisions = [apply.emit(topic, key, [b"", None, None], meta) for key in keys]
            return revisions[0]

        return int(self.do(emit))

    def value(self, key: str) -> int | None:
        """Return how often `key` was put, or None."""
        value = self.connection.execute("SELECT value FROM kv WHERE key = ?", (key,)).get
        return None if value is None else int(value)

    def dump(self) -> list[Any]:
        """Return all rows of all tables."""
        tables = [
            name
            for (name,) in self.connection.execute(
                "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name"
            ).fetchall()
        ]
        return [
            (table, self.connection.execute(f"SELECT * FROM {table}").fetchall())
            for table in tables
        ]

    def _run(self, name: str, args: Any) -> Any:
        if name != "put":
            return Rejection("refused", f"{name} is always refused")
        (key,) = args
        revision = self._apply.emit("puts", key, [b"", None, None], self._apply.meta)
        self.metas.append(self._apply.meta)
        self.connection.execute(
            "INSERT INTO kv VALUES(?1, 1, ?2)"
            " ON CONFLICT(key) DO UPDATE SET value = value + 1, revision = ?2",
            (key, revision),
        )
        return revision
