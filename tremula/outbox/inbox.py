"""Change a SQL database once for each event, although a handler may get the event again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.errors import LimitExceeded
from tremula.events.ancestry import event_id
from tremula.limits.keys import INBOX_ID_BYTES_MAX
from tremula.outbox.connections import insert

if TYPE_CHECKING:
    from tremula.events.event import Event
    from tremula.handlers.context import HookContext


def record(connection: Any, context: HookContext | str, event: Event | None = None) -> Any:
    """Record a handler's event in the connection's transaction, and return whether it is new.

    Await it if the connection is async. A batch handler passes each `event`. Other programs pass a
    unique string instead of a context. In a dry run the result is False.
    """
    if isinstance(context, str):
        ids = [context]
    elif not hasattr(context, "deliveries"):
        raise TypeError('expected the context of a handler, or a string like f"mail/{job.id}"')
    elif event is None and len(context.deliveries) > 1:
        raise TypeError("a batch may differ when it is retried: pass each of context.events")
    elif context.dry_run:
        ids = []  # a real event may have its revision later
    else:
        revision = (event or context.event).revision
        ids = [f"{context.handler}/{event_id(context.cluster_id, revision)}"]
    if ids and (size := len(ids[0].encode())) > INBOX_ID_BYTES_MAX:  # MySQL would truncate it
        raise LimitExceeded("inbox_id_bytes", size, INBOX_ID_BYTES_MAX)
    return insert(connection, "tremula_inbox (id)", ids, skip_duplicates=True)
