"""The wall clock over the time that passed, and how it is put right.

Entries carry `steady_ms`: it grows with the time that passes, and nobody ever sets it. What has a
duration ends by it. The wall clock is that plus an offset, which `clock.correct` changes: the wall
clock jumps forwards, and where it was ahead it stands still until the time has caught up. What has
a named time is due when `steady_ms + offset_ms` says so.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, Protocol

import apsw

from pubsub.limits import CLOCK_CORRECTIONS_MAX
from pubsub.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS clock_corrections(
    steady_ms INTEGER PRIMARY KEY,   -- from this time on
    offset_ms INTEGER NOT NULL,      -- the wall clock is so much ahead of the steady one,
    wall_ms INTEGER NOT NULL         -- and shows no less than this
) STRICT;
"""
OFFSET: Final = (
    "coalesce((SELECT offset_ms FROM clock_corrections ORDER BY steady_ms DESC LIMIT 1), 0)"
)
"""SQL: how much the wall clock is ahead of the steady one now."""


class Correction(NamedTuple):
    """What the wall clock shows from one moment on."""

    steady_ms: int
    offset_ms: int
    wall_ms: int

    def shows(self, steady_ms: int) -> int:
        """The wall clock at a later moment: it never runs back."""
        return max(steady_ms + self.offset_ms, self.wall_ms)


NEVER: Final = Correction(0, 0, 0)
"""A clock that was never corrected shows the steady time."""


def correction_at(connection: apsw.Connection, steady_ms: int | None = None) -> Correction:
    """The one in force at some time, or now."""
    row = connection.execute(
        "SELECT steady_ms, offset_ms, wall_ms FROM clock_corrections"
        " WHERE steady_ms <= coalesce(?, steady_ms) ORDER BY steady_ms DESC LIMIT 1",
        (steady_ms,),
    ).get
    return NEVER if row is None else Correction._make(row)


def newest_stamp(connection: apsw.Connection, steady_ms: int) -> int:
    """Events up to this wall-clock time were surely made by `steady_ms`. While the wall clock stood
    still nobody can tell them apart: the earlier moment counts, so that nothing is old too soon."""
    correction = correction_at(connection, steady_ms)
    shown_ms = steady_ms + correction.offset_ms
    return shown_ms if shown_ms >= correction.wall_ms else correction.wall_ms - 1


class _Entry(Protocol):
    """The entry being applied, as far as `correct` uses it."""

    connection: apsw.Connection
    correction: Correction
    steady_ms: int
    wall_ms: int


def correct(apply: _Entry, offset_ms: Any) -> int | Rejection:
    """`clock.correct [offset_ms]` -> the wall clock as it was. The next entry has the new one."""
    if offset_ms.__class__ is not int or not 0 <= apply.steady_ms + offset_ms <= _LATEST_MS:
        return Rejection("malformed", "clock.correct: a number of milliseconds is needed")
    connection = apply.connection
    apply.correction = correction = Correction(apply.steady_ms, offset_ms, apply.wall_ms)
    connection.execute("INSERT OR REPLACE INTO clock_corrections VALUES(?, ?, ?)", correction)
    _join_oldest(connection)
    return apply.wall_ms


def _join_oldest(connection: apsw.Connection) -> None:
    """Where there are too many, the first two become one that shows no more than either did."""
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
"""As of the clocks of an entry: a deadline counted from it is still an integer."""
