"""The cluster's wall clock, which is derived from the steady clock, and its corrections.

Entries carry `steady_ms`, which advances with real time and is never set. Durations expire by it.
The wall clock is `steady_ms` plus an offset that `clock.correct` changes. A slow wall clock jumps
forwards, and a fast one stands still until the real time catches up. Anything scheduled for an
absolute time is due when `steady_ms + offset_ms` reaches that time.
"""

from typing import Any, Final, NamedTuple, Protocol

import apsw

from tremula.limits.events import CLOCK_CORRECTIONS_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS clock_corrections(
    steady_ms INTEGER PRIMARY KEY,   -- from this time on
    offset_ms INTEGER NOT NULL,      -- the wall clock is this far ahead of the steady clock,
    wall_ms INTEGER NOT NULL         -- and shows no less than this
) STRICT;
"""
OFFSET: Final = (
    "coalesce((SELECT offset_ms FROM clock_corrections ORDER BY steady_ms DESC LIMIT 1), 0)"
)
"""An SQL expression for the current offset of the wall clock from the steady clock."""


class Correction(NamedTuple):
    """The wall clock's offset and minimum value from a given steady time on."""

    steady_ms: int
    offset_ms: int
    wall_ms: int

    def wall_ms_at(self, steady_ms: int) -> int:
        """Return the wall time at a later steady time. It never runs backwards."""
        return max(steady_ms + self.offset_ms, self.wall_ms)


NO_CORRECTION: Final = Correction(0, 0, 0)
"""A clock that was never corrected shows the steady time."""


def correction_at(connection: apsw.Connection, steady_ms: int | None = None) -> Correction:
    """Return the correction that was active at `steady_ms`, or the current one."""
    row = connection.execute(
        "SELECT steady_ms, offset_ms, wall_ms FROM clock_corrections"
        " WHERE steady_ms <= coalesce(?, steady_ms) ORDER BY steady_ms DESC LIMIT 1",
        (steady_ms,),
    ).get
    return NO_CORRECTION if row is None else Correction._make(row)


def newest_wall_ms(connection: apsw.Connection, steady_ms: int) -> int:
    """Return the cutoff for retention by age: every event with this wall time or an earlier one had
    been emitted by `steady_ms`.

    Events emitted while the wall clock stood still all have the same time. They are excluded, so
    that none expires too early.
    """
    correction = correction_at(connection, steady_ms)
    corrected_ms = steady_ms + correction.offset_ms
    return corrected_ms if corrected_ms >= correction.wall_ms else correction.wall_ms - 1


class _Entry(Protocol):
    """The parts of `Apply` that `correct` uses."""

    connection: apsw.Connection
    correction: Correction
    steady_ms: int
    wall_ms: int


def correct(apply: _Entry, offset_ms: Any) -> int | Rejection:
    """Apply `clock.correct` from the next entry on, and return the uncorrected wall time."""
    if offset_ms.__class__ is not int or not 0 <= apply.steady_ms + offset_ms <= _LATEST_MS:
        return Rejection("malformed", "clock.correct: expected a number of milliseconds")
    connection = apply.connection
    apply.correction = correction = Correction(apply.steady_ms, offset_ms, apply.wall_ms)
    connection.execute("INSERT OR REPLACE INTO clock_corrections VALUES(?, ?, ?)", correction)
    _merge_oldest(connection)
    return apply.wall_ms


def _merge_oldest(connection: apsw.Connection) -> None:
    """If there are too many corrections, merge the oldest two.

    The smaller offset gives the earlier cutoff in `newest_wall_ms`, so no event expires too early.
    """
    rows = connection.execute("SELECT * FROM clock_corrections ORDER BY steady_ms LIMIT 2")
    oldest = [Correction._make(row) for row in rows]
    count = connection.execute("SELECT count(*) FROM clock_corrections").get
    if count > CLOCK_CORRECTIONS_MAX:
        first, second = oldest
        connection.execute("DELETE FROM clock_corrections WHERE steady_ms = ?", (second.steady_ms,))
        connection.execute(
            "UPDATE clock_corrections SET offset_ms = ? WHERE steady_ms = ?",
            (min(first.offset_ms, second.offset_ms), first.steady_ms),
        )


_LATEST_MS: Final = 2**62
"""The same bound as for an entry's clocks, so that a deadline still fits in an integer."""
