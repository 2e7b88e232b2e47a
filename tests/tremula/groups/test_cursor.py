"""Cursor behaviour, by example and against a simple model of one partition."""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from tremula.groups.cursor import CheckpointBudget, Cursor, Verdict
from tremula.limits.events import CHECKPOINT_STEPS_MAX, COMPLETIONS_MAX

LARGE_BUDGET = 1 << 20


def fields(cursor: Cursor, **options: Any) -> list[Any] | None:
    """Return the row of the next checkpoint, or None."""
    row = cursor.take(CheckpointBudget(LARGE_BUDGET), **options)
    return None if row is None else row.fields


def test_floor_stays_below_open_events() -> None:
    """Completions above the floor are listed, and the floor advances once the gap closes."""
    cursor = Cursor(3, 7)
    assert all(map(cursor.receive, (2, 5, 9)))
    cursor.settle(5)
    cursor.settle(9)
    assert fields(cursor) == [3, 7, 1, [5, 9], False, 2, []]
    cursor.on_confirmed()
    cursor.settle(2)
    assert fields(cursor) == [3, 7, 9, [], False, 1, []]
    cursor.on_confirmed()
    assert cursor.completed_above == {}


def test_checkpoint_excludes_events_settled_later() -> None:
    """A checkpoint in flight does not cover events that were settled after it was built."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2)))
    cursor.settle(1)
    assert fields(cursor) == [0, 1, 1, [], False, 1, []]
    cursor.settle(2)
    cursor.on_refused()
    assert list(cursor.settled) == [1, 2]
    assert fields(cursor) == [0, 1, 2, [], False, 2, []]


def test_nothing_is_received_twice() -> None:
    """An event that is open, settled, being checkpointed or confirmed is not received again."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2, 3, 4)))
    cursor.settle(2)
    assert fields(cursor) is not None
    cursor.settle(3)
    assert not any(map(cursor.receive, (1, 2, 3, 4)))
    cursor.on_confirmed()
    assert not any(map(cursor.receive, (1, 2, 3, 4)))


def test_forgotten_event_is_received_again() -> None:
    """A forgotten event is received again, but a later settled event is not."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2, 3)))
    cursor.settle(3)
    cursor.forget([2])
    cursor.settle(1)
    assert fields(cursor) == [0, 1, 1, [3], False, 2, []]
    cursor.on_confirmed()
    assert [cursor.receive(revision) for revision in (1, 2, 3)] == [False, True, False]


def test_floor_stays_below_a_forgotten_event() -> None:
    """The floor stays below a forgotten event so that the next owner gets it. (Simulator seed 79
    with five nodes lost an event here.)"""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2, 3, 4)))
    cursor.settle(1)
    cursor.settle(3)
    cursor.forget([2])
    assert fields(cursor) == [0, 1, 1, [3], False, 2, []]
    cursor.on_confirmed()
    cursor.settle(4)
    assert fields(cursor) == [0, 1, 1, [4], False, 1, []]


def test_release_waits_for_events_in_flight() -> None:
    """The checkpoint that settles the last event in flight releases the partition."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2)))
    cursor.releasing = True
    cursor.settle(1)
    assert fields(cursor) == [0, 1, 1, [], False, 1, []]
    cursor.on_confirmed()
    assert fields(cursor) is None
    cursor.settle(2)
    assert fields(cursor) == [0, 1, 2, [], True, 1, []]


def test_floors_alone_are_written_when_they_are_due() -> None:
    """Events of other partitions advance the floor of a partition with nothing in flight."""
    cursor = Cursor(0, 1)
    cursor.reach(100)
    assert fields(cursor) is None
    assert fields(cursor, floors_due=True) == [0, 1, 100, [], False, 0, []]
    cursor.on_confirmed()
    assert fields(cursor, floors_due=True) is None


def test_dead_letters_and_effects_travel_with_their_completion() -> None:
    """A dead letter does not count as completed, and effects over the budget wait."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2, 3)))
    cursor.settle(1, Verdict(attempts=2, error="no"))
    cursor.settle(2, Verdict([["put", ["k", b"v"]]], 100))
    cursor.settle(3, Verdict([["put", ["k", b"v"]]], 100))
    row = cursor.take(CheckpointBudget(150))
    assert row is not None
    assert row.fields == [0, 1, 2, [], False, 1, [[1, 2, "no"]]]
    assert row.effects == [[0, 2, [["put", ["k", b"v"]]]]]
    cursor.on_confirmed()
    row = cursor.take(CheckpointBudget(150))
    assert row is not None
    assert [effect[1] for effect in row.effects] == [3]


def test_expensive_effects_are_split_across_checkpoints() -> None:
    """A checkpoint has a bounded number of steps, unless one event alone has more."""
    cursor = Cursor(0, 1)
    assert all(map(cursor.receive, (1, 2, 3)))
    items = [["put", "k", b""]] * CHECKPOINT_STEPS_MAX
    cursor.settle(1, Verdict([["put", ["k", b""]]], 1))
    cursor.settle(2, Verdict([["batch", [items]]], 1))
    cursor.settle(3, Verdict(attempts=1, error="no"))
    taken = []
    while row := cursor.take(CheckpointBudget(LARGE_BUDGET)):
        taken.append(list(row.revisions))
        cursor.on_confirmed()
    assert taken == [[1], [2], [3]]


def test_completions_above_the_floor_are_limited() -> None:
    """One stuck event delays recording completions beyond the limit, but none is lost."""
    cursor = Cursor(0, 1)
    for revision in range(1, COMPLETIONS_MAX + 100):
        assert cursor.receive(revision)
        if revision > 1:
            cursor.settle(revision)
    found = fields(cursor)
    assert found is not None
    assert (found[2], len(found[3])) == (0, COMPLETIONS_MAX)
    cursor.on_confirmed()
    assert fields(cursor) is None
    cursor.settle(1)
    assert fields(cursor, ahead=False) == [0, 1, COMPLETIONS_MAX + 99, [], False, 99, []]


class Partition(RuleBasedStateMachine):
    """One partition: its log, its replicated state and a cursor."""

    @initialize(mine=st.lists(st.booleans(), min_size=1, max_size=40))
    def start(self, mine: list[bool]) -> None:
        self.mine = [number for number, is_mine in enumerate(mine, 1) if is_mine]
        self.last = len(mine)
        self.position = 0  # the stream's position
        self.cursor = Cursor(0, 1)
        self.floor = 0  # the replicated floor
        self.done: dict[int, None] = {}
        self.delivered: dict[int, None] = {}
        self.completed = 0
        self.settled = 0

    @precondition(lambda self: self.position < self.last)
    @rule()
    def stream(self) -> None:
        """Deliver the next event if it belongs to this partition and is not completed."""
        self.position += 1
        is_done = self.position <= self.floor or self.position in self.done
        if self.position in self.mine and not is_done and self.cursor.receive(self.position):
            assert self.position not in self.delivered, "delivered twice"
            self.delivered[self.position] = None
        self.cursor.reach(self.position)

    @rule()
    def reconnect(self) -> None:
        """Restart the stream at the replicated floor, as a new connection does."""
        self.position = self.floor

    @precondition(lambda self: self.cursor.open)
    @rule(data=st.data())
    def settle(self, data: st.DataObject) -> None:
        """Ack any event in flight."""
        self.cursor.settle(data.draw(st.sampled_from(sorted(self.cursor.open))))
        self.settled += 1

    @precondition(lambda self: self.cursor.open)
    @rule(data=st.data())
    def forget_some(self, data: st.DataObject) -> None:
        """Forget some open events and read them again, as when a release is cancelled."""
        some = data.draw(st.lists(st.sampled_from(sorted(self.cursor.open)), unique=True))
        self.cursor.forget(some)
        for revision in some:
            del self.delivered[revision]
        self.position = self.floor

    @precondition(lambda self: self.cursor.sent is None)
    @rule(due=st.booleans(), ahead=st.booleans())
    def send(self, due: bool, ahead: bool) -> None:
        """Build a checkpoint."""
        self.cursor.take(CheckpointBudget(LARGE_BUDGET), floors_due=due, ahead=ahead)

    @precondition(lambda self: self.cursor.sent is not None)
    @rule(applied=st.booleans(), answered=st.booleans())
    def answer(self, applied: bool, answered: bool) -> None:
        """Apply or reject the checkpoint.

        If the response is lost, it stays pending to be resent.
        """
        row = self.cursor.sent
        assert row is not None
        _, _, floor, done, _, completed, _ = row.fields
        if applied:
            is_new = floor > self.floor or any(r > self.floor and r not in self.done for r in done)
            self.completed += completed if is_new else 0
            self.floor = max(self.floor, floor)
            self.done.update(dict.fromkeys(done))
        if applied and answered:
            self.cursor.on_confirmed()
        elif not applied:
            self.cursor.on_refused()

    @invariant()
    def only_settled_events_are_completed(self) -> None:
        """Check that only acked events are completed and that no delivered event is lost."""
        if not hasattr(self, "cursor"):
            return
        waiting = {**self.cursor.open, **self.cursor.settled}
        for revision in self.mine:
            is_done = revision <= self.floor or revision in self.done
            assert not (is_done and revision in self.cursor.open)
            assert not is_done or revision in self.delivered, "completed but never delivered"
            if revision in self.delivered and not is_done:
                sent = self.cursor.sent.revisions if self.cursor.sent is not None else {}
                assert revision in waiting or revision in sent

    def teardown(self) -> None:
        """Deliver and ack everything, and check that the floor reaches the end of the log."""
        if not hasattr(self, "cursor"):
            return
        if self.cursor.sent is not None:
            self.answer(True, True)
        self.position = self.floor
        while self.position < self.last:
            self.stream()
        for revision in list(self.cursor.open):
            self.cursor.settle(revision)
        self.send(True, True)
        if self.cursor.sent is not None:
            self.answer(True, True)
        assert self.floor == self.last
        assert sorted(self.delivered) == self.mine


TestPartition = pytest.mark.slow(Partition.TestCase)
TestPartition.settings = settings(stateful_step_count=40)
