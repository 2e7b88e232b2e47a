"""Invariants of consumer groups that may sleep, checked on the tables as entries are applied.

An idle group, such as that of a webhook, is put to *sleep* and is not read. The cluster *wakes* it
when a matching event arrives. The checks are:

- No group sleeps through one of its events, or resumes after one.
- Retention keeps the events of a woken group, but does not wait for a sleeping one.
- A webhook loses that protection only while it is disabled and reported as abandoned.

Events are matched here one by one, without the product's index of patterns.
"""

from typing import Any, NamedTuple

import apsw

from hooks.configuration.definition import handler_of
from pubsub import group_reads, log
from pubsub.group_state.group_tables import ASLEEP, WOKEN
from pubsub.retention_rules import protected_groups
from simulation.violation import Violation
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.topics import compiled
from tremula.runtime.api.delivery import to_delivery

_ROWS = """
SELECT g.id, name, g.pattern, state, revision, g.token, coalesce(protected, 1)
FROM group_sleepers AS s JOIN consumer_groups AS g ON g.id = s.group_id
LEFT JOIN group_settings USING(group_id)
"""
# Finds groups that are both protected and abandoned, or neither.
_WRONGLY_PROTECTED = """
SELECT name, coalesce(protected, 1) FROM group_sleepers JOIN consumer_groups ON id = group_id
LEFT JOIN group_settings USING(group_id) LEFT JOIN group_gaps USING(group_id)
LEFT JOIN group_holds AS h USING(group_id)
WHERE coalesce(protected, 1) = (coalesce(is_abandoned, 0) AND h.wall_ms IS NOT NULL)
"""


class _Seen(NamedTuple):
    """A group that was asleep, and the revision up to which it had no event."""

    pattern: str
    token: int  # it rises if the group has a member or a seek moves it
    revision: int


class SleeperChecker:
    """The sleeping groups of the cluster at the newest observed index."""

    def __init__(self) -> None:
        self._asleep: dict[int, _Seen] = {}

    def check(self, connection: apsw.Connection) -> None:
        """Check the state after some entries."""
        before, self._asleep = self._asleep, {}
        rows: list[Any] = connection.execute(_ROWS).fetchall()
        if not rows:
            return
        if wrong := connection.execute(_WRONGLY_PROTECTED).fetchone():
            verb = "protects the abandoned" if wrong[1] else "ignores the protected"
            raise Violation(f"retention {verb} webhook {wrong[0]}")
        last = log.last_revision(connection)
        holders = {each.group for each in protected_groups(connection)}
        for group_id, name, pattern, state, revision, token, is_protected in rows:
            if (name in holders) != (state != ASLEEP and is_protected):
                verb = "waits for the sleeping" if name in holders else "ignores the woken"
                raise Violation(f"retention {verb} group {name}")
            seen = before.get(group_id)
            if seen is not None and (seen.pattern, seen.token) != (pattern, token):
                seen = None
            if state == ASLEEP:
                after = revision if seen is None else max(revision, seen.revision)
                check_no_event(connection, name, pattern, after, last)
                self._asleep[group_id] = _Seen(pattern, token, last)
            elif seen is not None:
                floor = revision if state == WOKEN else group_reads.progress(connection, name, 0)[0]
                check_no_event(connection, name, pattern, seen.revision, floor)


def check_no_event(
    connection: apsw.Connection, group: str, pattern: str, after: int, up_to: int
) -> None:
    """Check that a group has missed nothing by not reading some revisions."""
    matches = compiled(pattern).matches
    for event in log.read(connection, after + 1, max(0, up_to - after), 1 << 40):
        topic = to_delivery(event).topic if handler_of(group) else event.topic
        is_for_it = recipient(event) == group if event.topic in ADDRESSED else matches(topic)
        if is_for_it and event.revision <= up_to:
            raise Violation(f"group {group} has slept through event {event.revision}")
