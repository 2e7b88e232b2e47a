"""Search the log for the events that supersede a handler's dead letters from before version 17.

`failed_changes` does not track those. This runs in apply, so it reads only the end of the log.
"""

from typing import Final

from pubsub import log, retention_rules
from pubsub.apply import Apply
from pubsub.group_state.group_tables import Group
from tremula.events.event import Event
from tremula.events.topics import compiled

_EVENTS_MAX: Final = 50_000
_BYTES_MAX: Final = 32 * 1024 * 1024


class LaterEvents:
    """The newest event of each key that is for a group, and is not among its dead letters."""

    def __init__(self, apply: Apply, group: Group) -> None:
        self._connection = connection = apply.connection
        self._pattern = group.pattern
        self._first = max(1, apply.base_revision - _EVENTS_MAX + 1)
        events = log.read(connection, self._first, _EVENTS_MAX, _BYTES_MAX, apply.base_revision)
        self._reaches_end = bool(events) and events[-1].revision >= apply.base_revision
        query = "SELECT original_revision FROM dead_letter_events WHERE group_id = ?"
        dead = {revision for (revision,) in connection.execute(query, (group.id,))}
        matches = compiled(group.pattern).matches
        self._newest = {
            each.key: each.revision
            for each in events
            if matches(each.topic) and each.revision not in dead
        }

    def supersede(self, event: Event) -> bool | None:
        """Return whether an event's key has a later one, or None if the log cannot tell."""
        if self._newest.get(event.key, 0) > event.revision:
            return True
        after = event.revision + 1
        has_gap = retention_rules.compacted(self._connection, self._pattern, after) is not None
        return False if self._reaches_end and self._first <= after and not has_gap else None
