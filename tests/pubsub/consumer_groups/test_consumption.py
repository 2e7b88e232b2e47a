"""The stream to a member of a partitioned group: floors, completions, moves and credits.

These tests run against the real group operations.
"""

from typing import Any

import pytest

from pubsub import group_reads, groups
from pubsub.consumer_groups import checkpoint, group_control, membership
from pubsub.consumption import Consumption, PumpOutput
from tests.pubsub.consumer_groups.member_stream import TTL, Source
from tests.pubsub.small_machine import SmallMachine
from tremula.groups.assignment import partition_of
from tremula.limits import events as limits


class Member:
    """A member's stream, with the changes and events received on it."""

    def __init__(self, machine: SmallMachine, name: str, credits: int = 100) -> None:
        self.machine = machine
        self.consumption = Consumption("g", name, credits)
        self.changes: list[tuple[Any, ...]] = []
        self.revisions: list[int] = []

    def pump(self, limit: int = 1_000) -> PumpOutput:
        sent = self.consumption.pump(Source(self.machine), self.machine.connection, limit)
        self.changes += [tuple(change) for change in sent.changes]
        assert sent.first_number == len(self.revisions) + 1
        self.revisions += [handed[2].revision for handed in sent.events]
        return sent


@pytest.fixture
def machine() -> SmallMachine:
    """Create ten events with five keys, and a group with two partitions."""
    machine = SmallMachine()
    machine.publish(*"abcde", *"abcde")
    machine.do(groups.define, "g", "orders.>", 2, "earliest", 0)
    return machine


def of_partition(number: int, last: int = 10) -> list[int]:
    """Return the revisions of the events in a partition."""
    return [n for n in range(1, last + 1) if partition_of("abcde"[(n - 1) % 5], 2) == number]


def tokens(machine: SmallMachine) -> list[tuple[str | None, int]]:
    described = group_reads.describe(machine.connection, "g")
    assert described is not None
    return [(item["owner"], item["token"]) for item in described["partitions"]]


def save(machine: SmallMachine, member: str, number: int, floor: int, **fields: Any) -> Any:
    token = tokens(machine)[number][1]
    row = [number, token, floor, fields.get("done", []), fields.get("release", False), 0, []]
    return machine.do(checkpoint.checkpoint, "g", member, [row], [])


def test_every_event_is_sent_once_in_order(machine: SmallMachine) -> None:
    """A sole member is assigned all partitions and then receives every event once, in order."""
    machine.do(membership.join, "g", "m", TTL)
    member = Member(machine, "m")
    sent = member.pump()
    assert member.changes == [("assigned", 0, 1), ("assigned", 1, 2)]
    assert member.revisions == list(range(1, 11))
    assert all(partition_of(e.key or "", 2) == number for number, _, e in sent.events)  # type: ignore[misc]
    assert sent.more
    assert not member.pump().more
    assert member.consumption.bookmark() == 10


def test_small_credits_and_limits_lose_no_events(machine: SmallMachine) -> None:
    """No event is lost, however small the credits and limits are."""
    machine.do(membership.join, "g", "m", TTL)
    own = list(range(1, 11))
    for _ in range(5):
        machine.publish("x", topic="other.topic")
        own.append(machine.publish("a"))
    machine.publish("x", topic="other.topic")
    member = Member(machine, "m", credits=0)
    assert member.pump().changes
    for step in range(60):
        member.consumption.grant(1)
        member.pump(limit=2 + step % 5)
    assert member.revisions == own


def test_a_new_owner_starts_at_the_floor_and_skips_completions(machine: SmallMachine) -> None:
    """A new stream starts at the replicated floor and skips completed events."""
    machine.do(membership.join, "g", "m", TTL)
    first, *middle, last = of_partition(0)
    assert save(machine, "m", 0, first, done=[last]) == []
    member = Member(machine, "m")
    member.pump()
    assert member.revisions == sorted(of_partition(1) + middle)


def test_a_partition_that_is_taken_over_does_not_repeat_the_others(machine: SmallMachine) -> None:
    """Taking over a partition rewinds to its floor without resending other partitions' events."""
    machine.do(membership.join, "g", "m", TTL)
    machine.do(membership.join, "g", "n", TTL)
    member = Member(machine, "m")
    member.pump()
    ((_, leaving, _),) = [change for change in member.changes if change[0] == "releasing"]
    assert member.revisions == of_partition(1 - leaving)
    machine.do(membership.leave, "n")
    while member.pump().more:
        pass
    assert member.revisions == of_partition(1 - leaving) + of_partition(leaving)


def test_a_releasing_partition_sends_no_more_events(machine: SmallMachine) -> None:
    """A releasing partition sends no more events, and its next owner gets the rest after
    release."""
    machine.do(membership.join, "g", "m", TTL)
    first, second = Member(machine, "m", credits=3), Member(machine, "n")
    first.pump()
    assert first.revisions == [1, 2, 3]
    machine.do(membership.join, "g", "n", TTL)
    first.consumption.grant(100)
    first.pump()
    second.pump()
    ((_, released, _),) = [change for change in first.changes if change[0] == "releasing"]
    assert second.revisions == []
    floor = max([r for r in first.revisions if r in of_partition(released)], default=0)
    assert save(machine, "m", released, floor, release=True) == []
    first.pump()
    second.pump()
    assert first.changes[-1][0] == "lost"
    assert second.changes == [("assigned", released, 3)]
    assert sorted(first.revisions + second.revisions) == list(range(1, 11))


def test_rejoining_and_seeking_restart_from_the_floor(machine: SmallMachine) -> None:
    """Rejoining or seeking issues new tokens, and delivery restarts from the floor."""
    machine.do(membership.join, "g", "m", TTL)
    member = Member(machine, "m")
    member.pump()
    machine.do(membership.join, "g", "m", TTL)
    member.pump()
    assert [change[0] for change in member.changes] == ["assigned"] * 2 + ["lost"] * 2 + [
        "assigned"
    ] * 2
    assert member.revisions == list(range(1, 11)) * 2
    machine.do(groups.seek, "g", 9)
    member.pump()
    assert member.revisions[20:] == [9, 10]


def test_a_non_member_is_rejected(machine: SmallMachine) -> None:
    """The stream is rejected before the member joins, after it leaves, and without the group."""
    member = Member(machine, "m")
    refusal = member.pump().refusal
    assert refusal is not None
    assert refusal.code == "unknown_member"
    machine.do(membership.join, "g", "m", TTL)
    assert member.pump().refusal is None
    machine.do(membership.leave, "m")
    sent = member.pump()
    assert sent.refusal is not None
    assert sent.refusal.code == "unknown_member"
    assert [change.kind for change in sent.changes] == ["lost", "lost"]
    machine.do(groups.delete_group, "g")
    refusal = member.pump().refusal
    assert refusal is not None
    assert refusal.code == "unknown_group"


def test_a_changed_pattern_applies_to_later_events(machine: SmallMachine) -> None:
    """After the group's pattern changes, topics are matched against the new pattern."""
    machine.do(membership.join, "g", "m", TTL)
    member = Member(machine, "m")
    member.pump()
    machine.publish("a", topic="stock.low")
    member.pump()
    assert member.revisions[-1] == 10
    machine.do(groups.define, "g", "stock.>", 2, "earliest", 1)
    second = machine.publish("a", topic="stock.low")
    machine.publish("a")
    member.pump()
    assert member.revisions[10:] == [second]


def test_a_paused_group_is_sent_nothing(machine: SmallMachine) -> None:
    """A paused group receives no events, and continues from the same position when resumed."""
    machine.do(membership.join, "g", "m", TTL)
    machine.do(group_control.pause, "g")
    member = Member(machine, "m")
    assert not member.pump().events
    machine.do(group_control.resume, "g")
    member.pump()
    assert member.revisions == list(range(1, 11))


def test_many_unmatched_events_produce_a_bookmark(machine: SmallMachine) -> None:
    """A long run of unmatched events produces a bookmark, so that the member can report
    progress."""
    machine.do(membership.join, "g", "m", TTL)
    member = Member(machine, "m")
    member.pump()
    for _ in range(limits.BOOKMARK_REVISIONS // 100):
        machine.publish(*"x" * 100, topic="other.topic")
    marks = []
    while (sent := member.pump(limit=100)).more:
        marks.append(sent.bookmark)
    assert [mark for mark in marks if mark is not None] == [10 + limits.BOOKMARK_REVISIONS]
