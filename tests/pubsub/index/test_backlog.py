"""What waits for a group is what is for it."""

from __future__ import annotations

import apsw
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pubsub import log
from pubsub.events import GROUP_EVENT_REPLAYED
from pubsub.index import event_index, event_query
from pubsub.index.backlog import NOTHING, Backlog, backlog
from pubsub.index.event_query import Source
from pubsub.index.event_terms import Recent
from pubsub.topics import Pattern
from tests.pubsub.small_machine import SmallMachine

TOPICS = ["orders.made", "orders.paid", "logs.web"]


def indexed(machine: SmallMachine, up_to: int) -> list[Source]:
    """An index of the first events: one run on disk, and what came later in memory."""
    connection = apsw.Connection(":memory:")
    event_index.create(connection, "test")
    recent = Recent(1)
    for _ in range(2):
        if up_to > recent.last_revision:
            columns = log.columns(
                machine.connection, recent.last_revision + 1, up_to // 2 + 1, 1 << 20
            )
            assert columns is not None
            recent.add(columns)
        if recent.first_revision == 1 and recent.last_revision:
            event_index.flush(connection, recent)
            recent = Recent(recent.last_revision + 1)
    return event_query.sources(connection, recent)


def test_events_of_others_do_not_wait() -> None:
    """Nor what was sent to another group; what was sent to this one does."""
    machine = SmallMachine()
    machine.publish("k", topic="orders.made")
    for _ in range(50):
        machine.publish("k", topic="logs.web")
    assert backlog(machine.connection, [], "g", "orders.*", 1) == NOTHING
    assert backlog(machine.connection, [], "g", "orders.*", 0) == Backlog(1, 1)
    for group in ("g", "other"):
        machine.do(lambda apply, to=group: apply.emit(GROUP_EVENT_REPLAYED, None, [to, 1], None))
    assert backlog(machine.connection, [], "g", "orders.*", 1) == Backlog(1, 52)
    assert backlog(machine.connection, indexed(machine, 53), "g", "orders.*", 1) == Backlog(1, 52)


@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(TOPICS), min_size=1, max_size=30),
    st.sampled_from(["orders.*", "orders.paid", ">", "nothing.at.all"]),
    st.integers(0, 30),
    st.integers(0, 30),
)
def test_it_counts_as_a_reader_would(
    topics: list[str], pattern: str, floor: int, up_to: int
) -> None:
    """With an index of all, of some or of none of the events."""
    machine = SmallMachine()
    for topic in topics:
        machine.publish("k", topic=topic)
    matches = Pattern(pattern).matches
    wanted = [n for n, topic in enumerate(topics, 1) if n > floor and matches(topic)]
    found = backlog(
        machine.connection, indexed(machine, min(up_to, len(topics))), "g", pattern, floor
    )
    assert found == Backlog(len(wanted), wanted[0] if wanted else None)


def test_what_nobody_looked_at_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an index, a look at a long log is bounded."""
    machine = SmallMachine()
    for _ in range(9):
        machine.publish("k", topic="logs.web")
    monkeypatch.setattr("pubsub.index.backlog.BACKLOG_COUNTED_MAX", 4)
    assert backlog(machine.connection, [], "g", "orders.*", 0) == Backlog(5, 5)
