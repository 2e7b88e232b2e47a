"""Disable a webhook whose receiver has been failing for days. Its events are kept.

    hook.failing [handler, limit_ms, error]   an attempt failed; disable after limit_ms
    hook.failing [handler]                    an attempt succeeded

Nodes report periodically, not for each attempt, and time counts only while the cluster runs. A
warning is emitted after four fifths of the period, and at least one fifth always passes between it
and the disabling. Neither one failure nor two far apart can disable a webhook.

Pure code that never raises for bad input.
"""

from typing import Any, Final

import apsw

from hooks.limits import RECEIVER_ERROR_BYTES_MAX
from hooks.replicated import switches
from hooks.replicated.registrations import find
from pubsub.apply import Apply
from tremula.events.event import WEBHOOK_DISABLING
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS failing_handlers(
    name TEXT PRIMARY KEY,
    since_ms INTEGER NOT NULL,       -- on the elapsed clock
    warned_ms INTEGER                -- when the warning about disabling was emitted
) STRICT, WITHOUT ROWID;
"""
WARNING_SHARE: Final = 5


def apply_report(
    apply: Apply, handler: Any, limit_ms: Any = None, error: Any = ""
) -> bool | Rejection:
    """Apply a node's report about a handler. Return True if that disabled the handler."""
    if not isinstance(handler, str) or not (limit_ms is None or is_count(limit_ms)):
        return malformed("expected a handler name, and a duration or nil")
    if not isinstance(error, str) or len(error.encode(errors="replace")) > RECEIVER_ERROR_BYTES_MAX:
        return malformed(f"error: expected a string of at most {RECEIVER_ERROR_BYTES_MAX} bytes")
    connection, now_ms = apply.connection, apply.elapsed_ms
    known = find(connection, handler)
    if limit_ms is None or known is None or not known.enabled:
        connection.execute("DELETE FROM failing_handlers WHERE name = ?", (handler,))
        return False
    row = connection.execute(
        "SELECT since_ms, warned_ms FROM failing_handlers WHERE name = ?", (handler,)
    ).fetchone()
    since_ms, warned_ms = row or (now_ms, None)
    notice_ms = limit_ms // WARNING_SHARE
    if warned_ms is not None and now_ms - warned_ms >= notice_ms:
        return switches.disable(apply, handler, switches.FAILED_FOR_LONG + error)
    # The first failure only starts the period, however short that is.
    if warned_ms is None and now_ms > since_ms and now_ms - since_ms >= limit_ms - notice_ms:
        warned_ms = now_ms
        since, until = apply.wall_ms - (now_ms - since_ms), apply.wall_ms + notice_ms
        apply.emit(WEBHOOK_DISABLING, None, (handler, since, until, error), apply.meta)
    connection.execute(
        "INSERT OR REPLACE INTO failing_handlers VALUES(?, ?, ?)", (handler, since_ms, warned_ms)
    )
    return False


def is_failing(connection: apsw.Connection, handler: str) -> bool:
    """Return whether the handler has a reported failure since its last success."""
    found = connection.execute("SELECT 1 FROM failing_handlers WHERE name = ?", (handler,))
    return found.fetchone() is not None


def count_failing(connection: apsw.Connection) -> int:
    """Return how many enabled webhooks have a reported failure since their last success."""
    query = (
        "SELECT count(*) FROM failing_handlers JOIN hooks USING(name) WHERE enabled AND NOT removed"
    )
    return int(connection.execute(query).get)
