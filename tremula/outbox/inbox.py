"""Change a SQL database once for each event or job, although it may be delivered again."""

from __future__ import annotations

import os
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol

from tremula.errors import LimitExceeded
from tremula.events.ancestry import event_id
from tremula.events.event import Event
from tremula.limits.keys import INBOX_ID_BYTES_MAX
from tremula.outbox.connections import insert
from tremula.outbox.term import log

if TYPE_CHECKING:
    from tremula.runtime.api.context import HookContext


class _Job(Protocol):
    @property
    def delivery(self) -> Any: ...


def record(
    connection: Any, context: HookContext | _Job | Event | str, event: Event | None = None
) -> Any:
    """Record an event or a job in the connection's transaction, and return whether it is new.

    Pass a handler's context, a job, an event, or a string that is unique forever. A batch handler
    also passes each `event`. Consumers that share a database pass their name and the `event`.

    Await it if the connection is async. In a dry run the result is False. Raises OutboxError
    outside of a transaction.
    """
    record_id = _record_id(context, event)
    size = len(record_id.encode())
    if size > INBOX_ID_BYTES_MAX:  # MySQL would truncate it
        raise LimitExceeded("inbox_id_bytes", size, INBOX_ID_BYTES_MAX)
    # A real event may later have the revision of a dry run.
    ids = [] if getattr(context, "dry_run", False) else [record_id]
    return insert(connection, "tremula_inbox (id)", ids, skip_duplicates=True)


def _record_id(source: Any, event: Event | None) -> str:
    if isinstance(source, str):
        return source if event is None else _timed_id(source, event)
    if isinstance(source, Event):
        _warn_of_shared_records()
        return _timed_id("event", source)
    if hasattr(source, "deliveries"):
        if event is None and len(source.deliveries) > 1:
            raise TypeError("a batch may differ when it is retried: pass each of context.events")
        if source.delivery.is_proposed:
            return f"{source.handler}/{source.event_id}"
        return f"{source.handler}/{event_id(source.cluster_id, (event or source.event).revision)}"
    if hasattr(source, "delivery"):
        return _timed_id("job", source.delivery.event)  # without its queue, which can change
    raise TypeError(
        "expected a handler's context, a job, an event or a string; in a consumer, call "
        f'inbox.record(connection, "GROUP", delivery.event); got {type(source).__name__}'
    )


@cache
def _warn_of_shared_records() -> None:
    log.warning(
        "inbox.record got an event without a consumer's name, so other consumers that do the same "
        'in this database skip it; call inbox.record(connection, "NAME", event), where the name '
        '"event" keeps the existing records'
    )


def _timed_id(scope: str, event: Event) -> str:
    """A rebuilt cluster repeats revisions, but at other times. A restore keeps both."""
    revision = event.revision or os.urandom(16).hex()  # a write in a veto rule has none yet
    return f"{scope}/{revision}@{event.wall_ms}"
