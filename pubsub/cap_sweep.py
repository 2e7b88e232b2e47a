"""The state of the log's cap while it passes over events that readers still need.

The cap removes the oldest events until it meets a needed one (`needs.py`). From there a *sweep*
continues: it keeps the needed events, counts them, and removes the others. The readers that need
them are the *holders*. Once these have made progress, the sweep starts again, so that it finds what
they have handled since. If the kept events alone reach the cap, the log is *full*, and refuses the
writes that would add to them (`cluster/core/machine/full_log.py`).
"""

from collections import Counter
from dataclasses import astuple, dataclass, field
from typing import Any, Final
from zlib import crc32

import apsw
import msgpack

from pubsub.group_state import group_settings
from pubsub.group_state.group_tables import load_group, load_partitions

SINCE: Final = 17  # entry version
RESERVE_SHARE: Final = 8
"""A sweep spares the newest events, this part of the cap, for the readers that are no holders."""
RESTART_MS_MIN: Final = 1_000
RESTART_PAUSE_FACTOR: Final = 4  # times the duration of the last sweep
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS retention_sweep(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    sweep BLOB NOT NULL              -- msgpack: the fields of `Sweep`
) STRICT;
"""


@dataclass(slots=True)
class Sweep:
    """A mutable copy of the row. Times are on the steady clock."""

    swept_to: int
    began_ms: int
    restart_ms: int | None = None  # when it may start again; None until it has caught up
    kept_events: int = 0  # up to `swept_to`
    kept_bytes: int = 0
    holders: dict[str, int] = field(default_factory=dict)  # the bytes that each group has needed
    progress: int = 0  # see `progress_of`
    is_outdated: bool = False  # that has changed since the sweep began
    full_for: list[list[str]] = field(default_factory=list)  # [group, pattern], if the log is full

    def keep(self, size_bytes: int, groups: list[str]) -> None:
        self.kept_events += 1
        self.kept_bytes += size_bytes
        for group in groups:
            self.holders[group] = self.holders.get(group, 0) + size_bytes

    def forget(self, revision: int, size_bytes: int) -> None:
        """Subtract an event that is removed after all."""
        if revision <= self.swept_to:
            self.kept_events -= 1
            self.kept_bytes -= size_bytes

    def main_holders(self) -> list[str]:
        """Return those that need a considerable part, unlike a hook with a few failing keys."""
        ranked = Counter(self.holders).most_common()
        return sorted(name for name, size in ranked if 4 * size >= ranked[0][1])


def load(connection: apsw.Connection) -> Sweep | None:
    packed: Any = connection.execute("SELECT sweep FROM retention_sweep").get
    return None if packed is None else Sweep(*msgpack.unpackb(packed))


def store(connection: apsw.Connection, sweep: Sweep | None) -> None:
    if sweep is None:
        connection.execute("DELETE FROM retention_sweep")
        return
    sweep.holders = dict(sorted(sweep.holders.items()))
    connection.execute(
        "REPLACE INTO retention_sweep VALUES(0, ?)", (msgpack.packb(astuple(sweep)),)
    )


def full_for(connection: apsw.Connection) -> list[list[str]]:
    """Return the name and the pattern of each group whose events fill the log."""
    sweep = load(connection)
    return [] if sweep is None else sweep.full_for


def progress_of(connection: apsw.Connection, sweep: Sweep) -> int:
    """Return a number that changes when a holder may need fewer events."""
    states: list[object] = []
    for name in sorted(sweep.holders):
        if (group := load_group(connection, name)) is None:
            continue
        floor = load_partitions(connection, group.id, slowest_only=True)[0].floor
        is_protected = group_settings.load(connection, group.id).protected
        query = (
            "SELECT completed, dead_held, EXISTS(SELECT 1 FROM group_holds WHERE group_id = id),"
            " (SELECT last_revision FROM group_inheritances WHERE group_id = id)"
            " FROM consumer_groups WHERE id = ?"
        )
        states.append((name, floor, is_protected, connection.execute(query, (group.id,)).get))
    return crc32(msgpack.packb(states))
