"""The operations of timers: delayed events with a name, which go to the hook that has set them.

A hook sets or cancels a timer as one of its effects. A timer has a row beside its delayed event,
identified by the handler, a key and a name. The row's *owner* is the id of the handler's consumer
group and pattern. When the timer fires, the hook's effects include `timer.finish`, which fails if
the row is gone. So a timer that was cancelled or replaced after it fired has no effects.
"""

from collections import deque
from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.publishing import MESSAGE_ID, publish_later
from hooks.configuration.definition import group_name, handler_of
from hooks.replicated import callable_hooks
from pubsub.group_state import timer_table
from pubsub.publishing import delayed
from tremula.events.calls import MISSED_CANCEL, OBSOLETE
from tremula.events.topics import compiled
from tremula.limits.events import DELAYED_PUBLISHED_MAX, NAME_BYTES_MAX, REPLACED_BYTES_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_MISSES_MAX: Final = 1_000  # cancellations of other handlers' timers that wait to be logged


class MissedCancel(NamedTuple):
    """A handler has cancelled a timer that only another one has."""

    handler: str
    other: str
    text: str


class MissedCancels(deque[MissedCancel]):
    """Those that this node has yet to report. It is not state."""

    def __init__(self) -> None:
        super().__init__(maxlen=_MISSES_MAX)


def set_timer(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    options: Any,
    delay_ms: Any,
    name: Any,
) -> Rejection | None:
    """Apply `timer.set`, which replaces the timer of the same handler, key and name."""
    if isinstance(options, dict) and MESSAGE_ID in options:
        return malformed("timer.set: a timer has a name instead of a message id")
    replaced = _delete(apply, key, name)
    if isinstance(replaced, Rejection):
        return replaced
    timer_id = publish_later(apply, topic, key, payload, content_type, headers, options, delay_ms)
    if isinstance(timer_id, Rejection):
        return timer_id
    row = (timer_id, _owner_of(apply, topic), key or "", name, topic, apply.steady_ms + delay_ms)
    apply.execute("INSERT INTO timers VALUES(?, ?, ?, ?, ?, ?, NULL)", row)
    return None


def _owner_of(apply: ApplyContext, topic: str) -> int:
    """Return the owner for a new timer. Its handler may have changed since the attempt began."""
    handler = callable_hooks.committing_handler(apply)
    assert handler is not None, "`_delete` has checked it"
    pattern = ">"
    if definition := callable_hooks.find(apply.connection, handler, topic):
        handler = definition.name
        patterns = definition.pattern.text.split()
        pattern = next((each for each in patterns if compiled(each).matches(topic)), pattern)
    return timer_table.ensure_owner(apply.connection, group_name(handler), pattern)


def cancel(apply: ApplyContext, key: Any, name: Any) -> Rejection | None:
    """Apply `timer.cancel`. A missing timer is not an error, but another handler's is reported."""
    deleted = _delete(apply, key, name)
    if isinstance(deleted, Rejection):
        return deleted
    if deleted:
        return None
    handler = callable_hooks.committing_handler(apply)
    query = (
        "SELECT group_name FROM timer_owners AS o CROSS JOIN timers ON owner = o.id"
        " WHERE group_name NOT NULL AND key = ? AND name = ? LIMIT 1"
    )
    other = handler_of(apply.execute(query, (key or "", name)).get or "")
    if handler and other:
        text = MISSED_CANCEL.format(name=name, other=other)
        apply.states[MissedCancels].append(MissedCancel(handler, other, text))
    return None


def _delete(apply: ApplyContext, key: Any, name: Any) -> bool | Rejection:
    """Delete a timer of the committing handler, and return whether it existed."""
    handler = callable_hooks.committing_handler(apply)
    if handler is None:
        return malformed("only a hook can set and cancel timers")
    if not (name and is_text(name, NAME_BYTES_MAX)):
        return malformed(f"the name of a timer must be a string of 1 to {NAME_BYTES_MAX} bytes")
    if key is not None and not (key and is_text(key, KEY_BYTES_MAX)):
        return malformed(f"the key of a timer must be a string of 1 to {KEY_BYTES_MAX} bytes")
    query = (
        "SELECT t.id FROM timer_owners AS o CROSS JOIN timers AS t ON owner = o.id"
        " WHERE group_name = ? AND key = ? AND name = ?"
    )
    existed = False
    for each in dict.fromkeys((handler, *callable_hooks.current_names(apply.connection, handler))):
        for (timer_id,) in apply.execute(query, (group_name(each), key or "", name)).fetchall():
            delayed.cancel(apply, timer_id)
            existed = True
    return existed


def finish(apply: ApplyContext, revision: Any) -> Rejection | None:
    """Apply `timer.finish`. Its rejection discards the other effects of the timer."""
    if not is_count(revision):
        return malformed("timer.finish: expected a revision")
    group = timer_table.group_of_fired(apply.connection, revision)
    if group is None or not callable_hooks.commits_for(apply, group):
        return OBSOLETE
    timer_table.delete_fired(apply.connection, revision)
    return None


def purge(apply: ApplyContext, elapsed_ms: Any) -> None:
    """Apply `timer.purge`: delete some timers of a handler that was forgotten."""
    owners = timer_table.owners_of(apply.connection, None)
    if not owners:
        return
    query = "SELECT id FROM timers WHERE owner = ? ORDER BY id LIMIT ?"
    rows = apply.execute(query, (owners[0], DELAYED_PUBLISHED_MAX)).fetchall()
    if not rows:
        apply.execute("DELETE FROM timer_owners WHERE id = ?", (owners[0],))
    size = 0
    for (timer_id,) in rows:
        size += delayed.size_of(apply.connection, timer_id) or 0
        if size > REPLACED_BYTES_MAX:
            break
        delayed.cancel(apply, timer_id)


def next_purge(connection: apsw.Connection) -> int | None:
    return 0 if timer_table.owners_of(connection, None) else None
