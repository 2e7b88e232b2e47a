"""Delayed events, which are stored outside the log until they are due.

A delay is measured on the steady clock, and an absolute time on the corrected wall clock. The
leader proposes publishing due events. Each is published once, never early, in (due, id) order, and
gets its revision, time and position at that moment. It keeps the actor, correlation id and other
metadata of the original request, but a long delay resets its hop count.

The *steady clock* is the cluster's clock that follows real time and never jumps. The wall clock is
that clock plus an offset, which can be corrected. A *timer* is a delayed event with a name, which
goes to one handler instead of its topic (`timer_table`).
"""

from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub import chains
from pubsub.apply import Apply
from pubsub.group_state import timer_table
from pubsub.wall_clock import OFFSET, correction_at
from tremula.events.event import GROUP_TIMER_FIRED, PublishedData
from tremula.limits.events import (
    DELAYED_BYTES_MAX,
    DELAYED_EVENTS_MAX,
    DELAYED_PUBLISHED_BYTES_MAX,
    DELAYED_PUBLISHED_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS delayed_events(
    id INTEGER PRIMARY KEY,
    due_ms INTEGER NOT NULL,         -- on the steady clock, or NAMED
    topic TEXT NOT NULL,
    key TEXT,
    size_bytes INTEGER NOT NULL,     -- of the payload and its metadata
    event BLOB NOT NULL              -- msgpack [data, meta], as in the log
) STRICT;
CREATE INDEX IF NOT EXISTS delayed_events_by_due ON delayed_events(due_ms, id);
CREATE TABLE IF NOT EXISTS delayed_times(
    id INTEGER PRIMARY KEY,
    at_ms INTEGER NOT NULL           -- the requested time of an event, on the wall clock
) STRICT;
CREATE INDEX IF NOT EXISTS delayed_times_by_time ON delayed_times(at_ms, id);
CREATE TABLE IF NOT EXISTS delayed_totals(
    zero INTEGER PRIMARY KEY CHECK (zero = 0),
    next_id INTEGER NOT NULL,
    events INTEGER NOT NULL,
    bytes INTEGER NOT NULL
) STRICT;
INSERT OR IGNORE INTO delayed_totals VALUES(0, 1, 0, 0);
"""
NAMED: Final = 2**63 - 1
"""The `due_ms` of an event that is scheduled for an absolute time, which is in `delayed_times`.

The request has named a time instead of a delay. This is unrelated to the names of timers.
"""
NAMED_SINCE: Final = 4
"""The entry version that introduced `NAMED`. Events from older entries use the steady clock."""


class DelayedEvent(NamedTuple):
    """A pending delayed event, as shown in listings."""

    id: int
    due_ms: int  # on the wall clock, using the current offset
    topic: str
    key: str | None
    size_bytes: int


def schedule(
    apply: Apply,
    delay_ms: int | None,
    at_ms: int | None,
    topic: str,
    key: str | None,
    data: tuple[Any, ...],
) -> int | Rejection:
    """Store an event until `delay_ms` passes or the wall clock reaches `at_ms`. Return its id.

    The arguments must already be validated, and one of the two times must be None.
    """
    execute = apply.connection.execute
    next_id, events, size = execute("SELECT next_id, events, bytes FROM delayed_totals").get
    if events >= DELAYED_EVENTS_MAX:
        return Rejection("limit_exceeded", f"at most {DELAYED_EVENTS_MAX} delayed events are kept")
    wait_ms = (delay_ms or 0) if at_ms is None else at_ms - apply.wall_ms
    event = msgpack.packb((data, chains.meta_after(apply, wait_ms)))
    if size + len(event) > DELAYED_BYTES_MAX:
        return Rejection(
            "limit_exceeded", f"at most {DELAYED_BYTES_MAX} bytes of delayed events are kept"
        )
    if at_ms is None:
        due_ms = apply.steady_ms + (delay_ms or 0)
    elif apply.version < NAMED_SINCE:
        due_ms = at_ms
    else:
        due_ms = NAMED
        execute("INSERT INTO delayed_times VALUES(?, ?)", (next_id, at_ms))
    execute(
        "INSERT INTO delayed_events VALUES(?, ?, ?, ?, ?, ?)",
        (next_id, due_ms, topic, key, len(event), event),
    )
    execute(
        "UPDATE delayed_totals SET next_id = ?, events = ?, bytes = ?",
        (next_id + 1, events + 1, size + len(event)),
    )
    return int(next_id)


def size_of(connection: apsw.Connection, identity: int) -> int | None:
    """Return the size of a pending event in bytes, or None if there is none with this id."""
    size = connection.execute("SELECT size_bytes FROM delayed_events WHERE id = ?", (identity,)).get
    return None if size is None else int(size)


def publisher_and_payload(
    connection: apsw.Connection, identity: int
) -> tuple[str | None, bytes] | None:
    """Describe a pending event, or return None if there is none with this id."""
    event = connection.execute("SELECT event FROM delayed_events WHERE id = ?", (identity,)).get
    if event is None:
        return None
    data, meta = msgpack.unpackb(event)
    return meta[0] if meta else None, data[PublishedData.PAYLOAD]


def cancel(apply: Apply, delayed_id: Any) -> bool | Rejection:
    """Apply `delayed.cancel`. Return True if the event was pending and is now cancelled."""
    if not is_count(delayed_id):
        return malformed("delayed.cancel: the id must be a non-negative integer")
    size = size_of(apply.connection, delayed_id)
    is_timer = timer_table.delete(apply.connection, delayed_id)  # which may have fired
    if size is None:
        return is_timer
    _delete(apply.connection, [(delayed_id,)], size)
    return True


def publish(apply: Apply, up_to_steady_ms: Any, events_max: Any) -> int | Rejection:
    """Apply `delayed.publish`, and return the number of events published.

    `up_to_steady_ms` is capped at the cluster's clock, and the total size at that of one request.
    """
    if not is_count(up_to_steady_ms) or not is_count(events_max):
        return malformed("delayed.publish: expected a time and a number of events")
    rows = apply.connection.execute(
        _DUE,
        {
            "steady_ms": min(up_to_steady_ms, apply.steady_ms),
            "offset_ms": apply.correction.offset_ms,
            "events_max": min(events_max, DELAYED_PUBLISHED_MAX),
        },
    )
    out: list[tuple[int]] = []
    total = 0
    for event_id, topic, key, size, event, timer_name in rows:
        if out and total + size > DELAYED_PUBLISHED_BYTES_MAX:
            break
        total += size
        out.append((event_id,))
        data, meta = msgpack.unpackb(event, use_list=False, strict_map_key=False)
        if timer_name is None:
            apply.published[topic] = apply.emit(topic, key, data, meta)
        elif group := timer_table.fire(apply.connection, event_id, apply.revision + 1):
            apply.emit(GROUP_TIMER_FIRED, key, (group, topic, data, timer_name), meta)
    rows.close()
    if not out:
        return 0
    _delete(apply.connection, out, total)
    return len(out)


def next_due(connection: apsw.Connection) -> int | None:
    """Return the steady time at which the next event is due, or None if there is none."""
    due_ms = connection.execute("SELECT min(due_ms) FROM delayed_events").get
    at_ms = connection.execute("SELECT min(at_ms) FROM delayed_times").get
    if at_ms is not None:
        return min(int(due_ms), int(at_ms) - correction_at(connection).offset_ms)
    return None if due_ms is None else int(due_ms)


def page(connection: apsw.Connection, after_id: int, limit: int) -> tuple[list[DelayedEvent], bool]:
    """Return pending events after `after_id`, sorted by id, and whether there are more."""
    rows = connection.execute(
        f"SELECT id, coalesce(at_ms, due_ms + {OFFSET}), topic, key, size_bytes"
        " FROM delayed_events LEFT JOIN delayed_times USING(id) WHERE id > ? ORDER BY id LIMIT ?",
        (after_id, limit + 1),
    ).fetchall()
    return [DelayedEvent._make(row) for row in rows[:limit]], len(rows) > limit


def _delete(connection: apsw.Connection, ids: list[tuple[int]], size: int) -> None:
    connection.executemany("DELETE FROM delayed_events WHERE id = ?", ids)
    connection.executemany("DELETE FROM delayed_times WHERE id = ?", ids)
    connection.execute(
        "UPDATE delayed_totals SET events = events - ?, bytes = bytes - ?", (len(ids), size)
    )


# Each branch reads only its first rows from an index, however many events are due.
_DUE: Final = """
SELECT id, topic, key, size_bytes, event, (SELECT name FROM timers WHERE id = d.id) FROM (
    SELECT * FROM (
        SELECT due_ms AS due, id FROM delayed_events WHERE due_ms <= :steady_ms
        ORDER BY due_ms, id LIMIT :events_max)
    UNION ALL SELECT * FROM (
        SELECT at_ms - :offset_ms, id FROM delayed_times WHERE at_ms <= :steady_ms + :offset_ms
        ORDER BY at_ms, id LIMIT :events_max)
    ORDER BY 1, 2 LIMIT :events_max
) CROSS JOIN delayed_events AS d USING(id) ORDER BY due, id
"""
