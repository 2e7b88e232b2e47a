"""Receivers that fail: one that does for days is left alone, and its events wait.

    hook.failing [handler, limit_ms, error]   an attempt failed, and after so long it is enough
    hook.failing [handler]                    an attempt succeeded

Nodes say it now and then, not for each attempt. Time counts while the cluster runs. A warning comes
when four fifths of the time are over, and a fifth of it always lies between the two: no handler is
disabled by one failure, nor by two that are far apart. Deciding code: never raises for bad input.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, Final

import apsw

from hooks.limits import FAILING_ERROR_BYTES_MAX
from hooks.replicated import switches
from hooks.replicated.registrations import find
from pubsub.apply import Apply
from pubsub.arguments import is_count, malformed
from pubsub.events import WEBHOOK_DISABLING
from pubsub.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS failing_handlers(
    name TEXT PRIMARY KEY,
    since_ms INTEGER NOT NULL,       -- of the elapsed clock
    warned_ms INTEGER                -- when it was said that the handler will be disabled
) STRICT, WITHOUT ROWID;
"""
WARNING_SHARE: Final = 5
FAILED_FOR_LONG: Final = "its receiver has failed for long: "
"""The reason for disabling a handler begins with this, and continues with its last error."""


def note(apply: Apply, handler: Any, limit_ms: Any = None, error: Any = "") -> bool | Rejection:
    """What a node saw of a handler; True when that has disabled it."""
    if not isinstance(handler, str) or not (limit_ms is None or is_count(limit_ms)):
        return malformed("a handler and a time, or nil, are needed")
    if not isinstance(error, str) or len(error.encode(errors="replace")) > FAILING_ERROR_BYTES_MAX:
        return malformed(f"error: a text of at most {FAILING_ERROR_BYTES_MAX} bytes is needed")
    connection, now_ms = apply.connection, apply.elapsed_ms
    known = find(connection, handler)
    if limit_ms is None or known is None or not known.enabled:
        connection.execute("DELETE FROM failing_handlers WHERE name = ?", (handler,))
        return False
    row = connection.execute(
        "SELECT since_ms, warned_ms FROM failing_handlers WHERE name = ?", (handler,)
    ).fetchone()
    since_ms, warned_ms = row or (now_ms, None)
    step = _step(since_ms, warned_ms, now_ms, limit_ms)
    if step is _Step.DISABLE:
        return switches.disable(apply, handler, FAILED_FOR_LONG + error)
    if step is _Step.WARN:
        warned_ms = now_ms
        since, until = apply.wall_ms - (now_ms - since_ms), apply.wall_ms + _notice_ms(limit_ms)
        apply.emit(WEBHOOK_DISABLING, None, (handler, since, until, error), apply.meta)
    connection.execute(
        "INSERT OR REPLACE INTO failing_handlers VALUES(?, ?, ?)", (handler, since_ms, warned_ms)
    )
    return False


class _Step(Enum):
    """What a failure leads to."""

    COUNT = "count"
    WARN = "warn"
    DISABLE = "disable"


def _step(since_ms: int, warned_ms: int | None, now_ms: int, limit_ms: int) -> _Step:
    notice_ms = _notice_ms(limit_ms)
    if warned_ms is not None:
        return _Step.DISABLE if now_ms - warned_ms >= notice_ms else _Step.COUNT
    # the first failure of all only counts, however short the time is
    is_late = now_ms > since_ms and now_ms - since_ms >= limit_ms - notice_ms
    return _Step.WARN if is_late else _Step.COUNT


def _notice_ms(limit_ms: int) -> int:
    return limit_ms // WARNING_SHARE


def is_failing(connection: apsw.Connection, handler: str) -> bool:
    """Whether the cluster counts the time since a handler last worked."""
    found = connection.execute("SELECT 1 FROM failing_handlers WHERE name = ?", (handler,))
    return found.fetchone() is not None
