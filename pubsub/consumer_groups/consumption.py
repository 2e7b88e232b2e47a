"""Decide what a member of a partitioned group is sent next. This module does no I/O.

It is for a group what `subscription` is for a reader. It is pumped when events are applied, credits
arrive or the assignment changes. It tracks the member's partitions in the applied state, starts
each at its floor, and skips completed events above the floor. It reports that a partition is
assigned, releasing or lost before it sends any later event.

One pass over the log serves all partitions of the member. A new partition that lags behind the
others rewinds the pass to its floor. The others remember their position (`sent`), so nothing is
sent twice.
"""

from typing import Final, NamedTuple

import apsw

from pubsub import groups
from pubsub.consumer_groups.addressing import ADDRESSED, is_for_group, resolve
from pubsub.consumer_groups.assignment import ASSIGNED, LOST, RELEASING, partitions_of
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.events import Event
from pubsub.limits import BOOKMARK_REVISIONS, CREDITS_MAX, READ_BYTES_MAX, TOPIC_MATCHES_CACHED_MAX
from pubsub.rejection import Rejection
from pubsub.subscription import EventSource
from pubsub.topics import Pattern

READ_AHEAD_MAX: Final = 4
"""How many times its limit a pump may read, if the member owns only some of the partitions."""


class AssignmentChange(NamedTuple):
    """A change of one of the member's partitions."""

    kind: str  # ASSIGNED (also when a release is cancelled), RELEASING or LOST
    partition: int
    token: int


# (partition, token, event), followed by (original, redrives) for a replay or a redrive.
DeliveryItem = tuple[int, int, Event] | tuple[int, int, Event, Event, int]


class PumpOutput(NamedTuple):
    """The messages that one pump produces for the member, in this order."""

    changes: list[AssignmentChange]
    first_number: int  # the delivery number of events[0]; the others follow without a gap
    events: list[DeliveryItem]
    bookmark: int | None  # all events of the owned partitions up to here were sent
    refusal: Rejection | None  # ends the stream: the group or the membership is gone
    more: bool  # pump again: the end of the log was not reached and credits are left


class _PartitionState:
    """A partition that the member owns."""

    __slots__ = ("completed", "releasing", "sent", "token")

    def __init__(self, token: int, floor: int, completed: list[int]) -> None:
        self.token = token
        self.releasing = False
        self.sent = floor  # everything up to here was sent or is completed
        self.completed = dict.fromkeys(completed)


class Consumption:
    """The position of one group member, and its remaining credits."""

    __slots__ = (
        "_owned", "_reported_revision", "_topics", "_version", "credits", "delivered", "group",
        "idles", "matched_to", "member", "next_revision", "partitions", "pattern", "paused",
    )  # fmt: skip

    def __init__(self, group: str, member: str, credits: int = 0) -> None:
        self.group = group
        self.member = member
        self.next_revision = 1
        self.matched_to = 0  # no event after it and before `next_revision` is for the group
        self.idles = False  # the node advances the floors after `matched_to` (`idle_floors`)
        self.delivered = 0
        self.credits = 0
        self.paused = False
        self.partitions = 1
        self.pattern: Pattern | None = None
        self._owned: dict[int, _PartitionState] = {}
        self._topics: dict[str, bool] = {}  # whether the pattern matches, for topics seen lately
        self._version: tuple[int, int] | None = None  # of the assignments and of the definition
        self._reported_revision = 0
        self.grant(credits)

    def grant(self, credits: int) -> None:
        """Allow `credits` more events, up to the limit."""
        self.credits = min(CREDITS_MAX, self.credits + max(0, credits))

    def pump(
        self,
        source: EventSource,
        connection: apsw.Connection,
        limit: int,
        bytes_max: int = READ_BYTES_MAX,
    ) -> PumpOutput:
        """Apply assignment changes, and read the log for about `limit` events to send."""
        first_number = self.delivered + 1
        changes = self._reload_group(connection)
        if isinstance(changes, Rejection):
            lost = [
                AssignmentChange(LOST, number, held.token) for number, held in self._owned.items()
            ]
            return PumpOutput(lost, first_number, [], None, changes, False)
        if not limit or not self.credits or not self._is_reading():
            return PumpOutput(changes, first_number, [], None, None, False)
        # The events of other members are passed over, which costs much less than sending them.
        share = min(self.partitions // len(self._owned), READ_AHEAD_MAX)
        events_max = max(limit, min(limit, self.credits) * share)
        found = source.read_events(self.next_revision, events_max, bytes_max)
        # Uncompleted events that retention has deleted are skipped, as they are for handlers: the
        # group is unprotected, or the cap of the whole log took precedence.
        events = self._select_events(source, found)
        self.delivered += len(events)
        if events:
            self._reported_revision = events[-1][2].revision
        due = self.next_revision - 1 - self._reported_revision >= BOOKMARK_REVISIONS
        more = bool(found) and self.credits > 0
        return PumpOutput(
            changes, first_number, events, self.bookmark() if due else None, None, more
        )

    def bookmark(self) -> int | None:
        """Return the revision up to which all events were sent, or None if no partition is
        active."""
        if not any(not held.releasing for held in self._owned.values()):
            return None
        self._reported_revision = read_to = self.next_revision - 1
        return min(read_to, self.matched_to) if self.idles else read_to

    def following(self) -> Idle | None:
        """Return what it has found in the log, or None if it is not reading."""
        if self.pattern is None or not self.credits or not self._is_reading():
            return None
        return Idle(self.group, self.pattern.text, self.member, self.matched_to)

    def skip_to(self, revision: int) -> None:
        """Continue after `revision`, because no event up to it is for the group."""
        self.next_revision = max(self.next_revision, revision + 1)

    def _is_reading(self) -> bool:
        return not self.paused and any(not held.releasing for held in self._owned.values())

    def _select_events(self, source: EventSource, found: list[Event]) -> list[DeliveryItem]:
        """Select the events for this member, as far as its credits allow. Hot path."""
        active = {number: held for number, held in self._owned.items() if not held.releasing}
        topics, credits = self._topics, self.credits
        events: list[DeliveryItem] = []
        next_revision = found[-1].revision + 1 if found else self.next_revision
        matching = [
            event
            for event in found
            if (wanted := topics.get(event.topic)) or (wanted is None and self._matches(event))
        ]
        keys = [event.topic if event.key is None else event.key for event in matching]
        event: Event | None = None
        for event, number in zip(matching, partitions_of(keys, self.partitions), strict=True):
            if number not in active:
                continue
            held, revision = active[number], event.revision
            if revision <= held.sent or revision in held.completed:
                continue
            if len(events) == credits:
                next_revision = revision
                break
            if event.topic not in ADDRESSED:
                events.append((number, held.token, event))
            elif (item := _resolved(source, number, held.token, event)) is not None:
                events.append(item)
        self.next_revision, self.credits = next_revision, credits - len(events)
        if event is not None:
            self.matched_to = max(self.matched_to, event.revision)
        return events

    def _matches(self, event: Event) -> bool:
        assert self.pattern is not None, "followed before it reads"
        topic = event.topic
        if topic in ADDRESSED:  # The addressed group decides, not the topic.
            return is_for_group(event, self.group, self.pattern)
        if len(self._topics) >= TOPIC_MATCHES_CACHED_MAX:
            self._topics.clear()
        self._topics[topic] = wanted = self.pattern.matches(topic)
        return wanted

    def _reload_group(self, connection: apsw.Connection) -> list[AssignmentChange] | Rejection:
        """Reload the group if it has changed since the last call."""
        row = connection.execute(
            "SELECT changes, g.version, g.pattern, g.partitions, m.member IS NOT NULL"
            " FROM group_state JOIN consumer_groups AS g ON g.name = ?1"
            " LEFT JOIN group_members AS m ON m.group_id = g.id AND m.member = ?2",
            (self.group, self.member),
        ).fetchone()
        if row is None:
            return Rejection("unknown_group", f'there is no consumer group "{self.group}"')
        changes, version, pattern, self.partitions, is_member = row
        if not is_member:
            return Rejection(
                "unknown_member", f'"{self.member}" is not a member of group "{self.group}"'
            )
        if self._version == (changes, version):
            return []
        self._version = (changes, version)
        if self.pattern is None or self.pattern.text != pattern:
            self.pattern = Pattern(pattern)
            self.matched_to = max(self.matched_to, self.next_revision - 1)
            self._topics.clear()
        return self._adopt(connection)

    def _adopt(self, connection: apsw.Connection) -> list[AssignmentChange]:
        """Adopt the assignment in the applied state, and return the changes."""
        owned = {
            assignment.partition: assignment
            for assignment in groups.assignments(connection, self.member, self.group)
        }
        changes: list[AssignmentChange] = []
        for number, held in list(self._owned.items()):
            assignment = owned.get(number)
            if assignment is None or assignment.token != held.token:
                del self._owned[number]
                changes.append(AssignmentChange(LOST, number, held.token))
        for number, assignment in owned.items():
            known = self._owned.get(number)
            if known is None:
                self._start_partition(connection, assignment)
                changes.append(AssignmentChange(ASSIGNED, number, assignment.token))
            if assignment.releasing and not self._owned[number].releasing:
                self._owned[number].releasing = True
                changes.append(AssignmentChange(RELEASING, number, assignment.token))
            elif known is not None and known.releasing and not assignment.releasing:
                # The member that was waiting for it is gone. Events that the owner dropped
                # meanwhile are sent again, and it ignores those that it still has.
                self._start_partition(connection, assignment)
                changes.append(AssignmentChange(ASSIGNED, number, assignment.token))
        self.paused = any(assignment.paused for assignment in owned.values())
        return changes

    def _start_partition(self, connection: apsw.Connection, assignment: groups.Assignment) -> None:
        """Start reading a partition from its floor."""
        number, floor = assignment.partition, assignment.floor
        self._owned.pop(number, None)
        others = [held for held in self._owned.values() if not held.releasing]
        if others:
            for held in others:
                held.sent = max(held.sent, self.next_revision - 1)
            self.next_revision = min(self.next_revision, floor + 1)
        else:
            self.next_revision = floor + 1
            self.matched_to = max(self.matched_to, floor)
        self._reported_revision = self.next_revision - 1
        completed = groups.completions(connection, self.group, number)
        self._owned[number] = _PartitionState(assignment.token, floor, completed)


def _resolved(source: EventSource, number: int, token: int, event: Event) -> DeliveryItem | None:
    """Resolve a replay or a redrive. Returns None if retention has deleted the original."""
    resolved = resolve(event, lambda revision: read_one(source, revision))
    if resolved is None:
        return None
    return number, token, event, resolved.event, resolved.redrives


def read_one(source: EventSource, revision: int) -> Event | None:
    """Return the event at this revision, if it is still in the log."""
    found = source.read_events(revision, 1, READ_BYTES_MAX)
    if not found or found[0].revision != revision:
        return None
    return found[0]
