"""Decide what a member of a partitioned group is sent next. This module does no I/O.

The server keeps a `Consumption` for each member's stream, and calls `pump` when events are applied,
credits arrive or the assignment changes. A pump first reports which partitions were assigned, are
to be released or were lost. It then reads on in the log, and returns the uncompleted events of the
member's partitions. The events of a large batch are *packed*: sent as their stored bytes.

One pass over the log serves all partitions of the member. A new partition that lags behind the
others rewinds the pass to its floor. The others remember their position (`sent`), so nothing is
sent twice.

A partition's *floor* is the revision up to which all of its events are completed. *Credits* are the
number of events that the member will still accept. A *bookmark* reports how far the log was read,
so that the member can advance its floors past events that were not for it.
"""

from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import Final, NamedTuple

import apsw

from pubsub import group_reads
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.consumer_groups.split_batches import SplitBatch, SplitBatches
from pubsub.log import read_one
from pubsub.subscription import EventSource
from tremula.events.addressing import ADDRESSED, is_for_group, resolve
from tremula.events.event import Event
from tremula.events.packed_events import PackedEvents
from tremula.events.topics import Pattern, compiled
from tremula.groups.assignment import ASSIGNED, LOST, RELEASING, partitions_of
from tremula.limits.events import (
    BOOKMARK_REVISIONS,
    CREDITS_MAX,
    READ_BYTES_MAX,
    TOPIC_MATCHES_CACHED_MAX,
)
from tremula.values.rejection import Rejection

READ_AHEAD_MAX: Final = 4
"""How many times its limit a pump may read, if the member owns only some of the partitions."""


class AssignmentChange(NamedTuple):
    """A change of one of the member's partitions."""

    kind: str  # ASSIGNED (also when a release is cancelled), RELEASING or LOST
    partition: int
    token: int


# (partition, token, event), followed by (original, redrives) for a replay or a redrive.
DeliveryItem = tuple[int, int, Event] | tuple[int, int, Event, Event, int]


class PackedItem(NamedTuple):
    """Takes the place of many items: the partition and the token of each event, and the events."""

    partitions: list[int]
    tokens: list[int]
    events: PackedEvents


class PumpOutput(NamedTuple):
    """The messages that one pump produces for the member, in this order."""

    changes: list[AssignmentChange]
    first_number: int  # the delivery number of events[0]; the others follow without a gap
    events: list[DeliveryItem]
    bookmark: int | None  # all events of the owned partitions up to here were sent
    refusal: Rejection | None  # ends the stream: the group or the membership is gone
    more: bool  # pump again: the end of the log was not reached and credits are left
    packed: PackedItem | None = None  # instead of `events`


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
        batches: SplitBatches | None = None,
    ) -> PumpOutput:
        """Apply assignment changes, and read the log for about `limit` events to send.

        With `batches`, the events of large batches are packed.
        """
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
        # Uncompleted events that retention has deleted are skipped, as they are for handlers: the
        # group is unprotected, or the cap of the whole log took precedence.
        events: list[DeliveryItem] = []
        packed, has_read = None, True
        if batches is not None and (split := batches.at(connection, self.next_revision)):
            packed = self._read_packed(split, events_max)
        elif found := source.read_events(self.next_revision, events_max, bytes_max):
            events = self._read_decoded(source, found)
        else:
            has_read = False
        count = len(events)
        if events:
            self._reported_revision = events[-1][2].revision
        elif packed is not None:
            count = len(packed.partitions)
            self._reported_revision = packed.events.first_revision + packed.events.ordinals[-1]
        self.delivered += count
        self.credits -= count
        due = self.next_revision - 1 - self._reported_revision >= BOOKMARK_REVISIONS
        bookmark, more = self.bookmark() if due else None, has_read and self.credits > 0
        return PumpOutput(
            changes, first_number, events, bookmark, refusal=None, more=more, packed=packed
        )

    def bookmark(self) -> int | None:
        """Return the revision up to which all events were sent, or None if no partition is
        active."""
        if not any(not held.releasing for held in self._owned.values()):
            return None
        self._reported_revision = read_to = self.next_revision - 1
        return min(read_to, self.matched_to) if self.idles else read_to

    def following(self) -> Idle | None:
        """Return the revision after which the group has had no event, for `idle_floors.advance`.

        Return None if the member is not reading: it is paused, or has no credits or no active
        partition.
        """
        if self.pattern is None or not self.credits or not self._is_reading():
            return None
        return Idle(self.group, self.pattern.text, self.member, self.matched_to)

    def skip_to(self, revision: int) -> None:
        """Continue after `revision`, because no event up to it is for the group."""
        self.next_revision = max(self.next_revision, revision + 1)

    def _is_reading(self) -> bool:
        return not self.paused and any(not held.releasing for held in self._owned.values())

    def _read_decoded(self, source: EventSource, found: list[Event]) -> list[DeliveryItem]:
        """Return the items for this member among decoded events. Hot path."""
        topics = self._topics
        matching = [
            event
            for event in found
            if (wanted := topics.get(event.topic)) or (wanted is None and self._matches(event))
        ]
        keys = [event.topic if event.key is None else event.key for event in matching]
        numbers = partitions_of(keys, self.partitions)
        events: list[DeliveryItem] = []
        for at in self._select([each.revision for each in matching], numbers, found[-1].revision):
            number, event = numbers[at], matching[at]
            token = self._owned[number].token
            if event.topic not in ADDRESSED:
                events.append((number, token, event))
            elif (item := _resolved(source, number, token, event)) is not None:
                events.append(item)
        return events

    def _read_packed(self, split: SplitBatch, events_max: int) -> PackedItem | None:
        """Return this member's events among the next ones of a batch. Hot path."""
        first = split.batch.first_revision
        start = self.next_revision - first
        stop = min(start + events_max, split.batch.count)
        revisions: Sequence[int] = range(first + start, first + stop)
        numbers = split.partitions(self.partitions)[start:stop]
        if unwanted := {each for each in split.distinct_topics if not self._wants(each)}:
            matches = [topic not in unwanted for topic in split.topics[start:stop]]
            revisions, numbers = [*compress(revisions, matches)], [*compress(numbers, matches)]
        if not (chosen := self._select(revisions, numbers, first + stop - 1)):
            return None
        numbers = [numbers[at] for at in chosen]
        tokens = [self._owned[number].token for number in numbers]
        return PackedItem(numbers, tokens, split.pack([revisions[at] - first for at in chosen]))

    def _select(self, revisions: Sequence[int], numbers: list[int], read_to: int) -> list[int]:
        """Choose the events to send, and advance `next_revision`. Hot path.

        `revisions` are the group's events up to `read_to`, and `numbers` are their partitions.
        Return the list positions of the events that this member still needs, as many as it has
        credits for.
        """
        active = {number: held for number, held in self._owned.items() if not held.releasing}
        chosen: list[int] = []
        credits = self.credits
        self.next_revision, matched_to = read_to + 1, revisions[-1] if revisions else 0
        for at in compress(range(len(numbers)), map(active.__contains__, numbers)):
            held, revision = active[numbers[at]], revisions[at]
            if revision <= held.sent or revision in held.completed:
                continue
            if len(chosen) == credits:
                self.next_revision = matched_to = revision
                break
            chosen.append(at)
        self.matched_to = max(self.matched_to, matched_to)
        return chosen

    def _matches(self, event: Event) -> bool:
        assert self.pattern is not None, "followed before it reads"
        if event.topic in ADDRESSED:  # The addressed group decides, not the topic.
            return is_for_group(event, self.group, self.pattern)
        return self._wants(event.topic)

    def _wants(self, topic: str) -> bool:
        assert self.pattern is not None, "followed before it reads"
        if (wanted := self._topics.get(topic)) is None:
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
            self.pattern = compiled(pattern)
            self.matched_to = max(self.matched_to, self.next_revision - 1)
            self._topics.clear()
        return self._adopt(connection)

    def _adopt(self, connection: apsw.Connection) -> list[AssignmentChange]:
        """Adopt the assignment in the applied state, and return the changes."""
        owned = {
            assignment.partition: assignment
            for assignment in group_reads.assignments(connection, self.member, self.group)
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

    def _start_partition(
        self, connection: apsw.Connection, assignment: group_reads.Assignment
    ) -> None:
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
        completed = group_reads.completions(connection, self.group, number)
        self._owned[number] = _PartitionState(assignment.token, floor, completed)


def _resolved(source: EventSource, number: int, token: int, event: Event) -> DeliveryItem | None:
    """Resolve a replay or a redrive. Returns None if retention has deleted the original."""
    resolved = resolve(event, partial(read_one, source.read_events))
    if resolved is None:
        return None
    return number, token, event, resolved.event, resolved.redrives
