"""A group's backlog counts only the events that are meant for it."""

import apsw
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pubsub import log
from pubsub.index import event_index, event_query
from pubsub.index.backlog import EMPTY_BACKLOG, Backlog, backlog
from pubsub.index.event_query import IndexPart
from pubsub.index.event_terms import RecentIndex
from tests.pubsub.small_machine import SmallMachine
from tremula.events.event import GROUP_EVENT_REPLAYED
from tremula.events.topics import Pattern

TOPICS = ["orders.made", "orders.paid", "logs.web"]


def indexed(machine: SmallMachine, up_to: int) -> list[IndexPart]:
    """Index the first `up_to` events, with one run on disk and the rest in memory."""
    connection = apsw.Connection(":memory:")
    event_index.create(connection, "test")
    recent = RecentIndex(1)
    for _ in range(2):
        if up_to > recent.last_revision:
            columns = log.columns(
                machine.connection, recent.last_revision + 1, up_to // 2 + 1, 1 << 20
            )
            assert columns is not None
            recent.add(columns)
        if recent.first_revision == 1 and recent.last_revision:
            event_index.flush(connection, recent)
            recent = RecentIndex(recent.last_revision + 1)
    return event_query.sources(connection, recent)


def test_events_for_other_groups_are_not_counted() -> None:
    """The backlog includes events addressed to the group, but not other topics or groups."""
    machine = SmallMachine()
    machine.publish("k", topic="orders.made")
    for _ in range(50):
        machine.publish("k", topic="logs.web")
    assert backlog(machine.connection, [], "g", "orders.*", 1) == EMPTY_BACKLOG
    assert backlog(machine.connection, [], "g", "orders.*", 0) == Backlog(1, 1)
    for group in ("g", "other"):
        machine.do(lambda apply, to=group: apply.emit(GROUP_EVENT_REPLAYED, None, [to, 1], None))
    assert backlog(machine.connection, [], "g", "orders.*", 1) == Backlog(1, 52)
    assert backlog(machine.connection, indexed(machine, 53), "g", "orders.*", 1) == Backlog(1, 52)


@pytest.mark.slow
@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(TOPICS), min_size=1, max_size=30),
    st.sampled_from(["orders.*", "orders.paid", ">", "nothing.at.all"]),
    st.integers(0, 30),
    st.integers(0, 30),
)
def test_the_backlog_matches_a_full_scan(
    topics: list[str], pattern: str, floor: int, up_to: int
) -> None:
    """The backlog matches a full scan whether all, some or none of the events are indexed."""
    machine = SmallMachine()
    for topic in topics:
        machine.publish("k", topic=topic)
    matches = Pattern(pattern).matches
    wanted = [n for n, topic in enumerate(topics, 1) if n > floor and matches(topic)]
    found = backlog(
        machine.connection, indexed(machine, min(up_to, len(topics))), "g", pattern, floor
    )
    assert found == Backlog(len(wanted), wanted[0] if wanted else None)


def test_unscanned_events_count_as_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an index the scan is bounded, and events beyond the bound count as backlog."""
    machine = SmallMachine()
    for _ in range(9):
        machine.publish("k", topic="logs.web")
    monkeypatch.setattr("pubsub.index.backlog.BACKLOG_COUNTED_MAX", 4)
    assert backlog(machine.connection, [], "g", "*.made", 0) == Backlog(5, 5)


@pytest.mark.parametrize("pattern", ["orders.made", "orders.*", "orders.>"])
def test_unrelated_events_do_not_use_up_the_scan(
    monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    """A handler that has finished must not show its own effects, or a bulk load, as lag."""
    machine = SmallMachine()
    for _ in range(9):
        machine.publish("orders", topic="logs.web")
    monkeypatch.setattr("pubsub.index.backlog.BACKLOG_COUNTED_MAX", 4)
    assert backlog(machine.connection, [], "g", pattern, 0) == EMPTY_BACKLOG
    machine.publish("k", topic="orders.made")
    assert backlog(machine.connection, [], "g", pattern, 0) == Backlog(1, 10)
