"""The checks of the `retained` workload: what a follower may miss and a rule may delete."""

from random import Random
from types import SimpleNamespace
from typing import Any, cast

import apsw
import pytest

from cluster.core.node.node import Node
from pubsub import wall_clock
from simulation.node.workloads.events.retention import FREE, HELD, Follower, ModelRetentionRule
from simulation.violation import Violation
from tremula.events.event import Event

EVENTS = [
    Event(revision, topic, None, (b"",), None, None, None, 0, None, 100 * revision, 1, 0, 10)
    for revision, topic in enumerate([FREE, HELD, FREE, FREE], 1)
]


class _World:
    """A stub world for a follower."""

    def record(self, who: str, what: str) -> None:
        """Ignore the note."""


def follower(seen: list[Event], newest: int) -> Follower:
    """Return a follower that has seen these events and reached revision `newest`."""
    follows = Follower(cast(Any, _World()), 1, Random(0), cast(Any, None))
    follows.seen, follows.newest = seen, newest
    return follows


def kept(*revisions: int) -> dict[int, Event]:
    """Return the events that retention has kept, by revision."""
    return {event.revision: event for event in EVENTS if event.revision in revisions}


def test_reported_gap_is_not_a_loss() -> None:
    """A follower that is notified of a gap may resume after it."""
    follows = follower(EVENTS[:1], 1)
    follows.on_compacted(4)
    follows.seen.append(EVENTS[3])
    follows.newest = 4
    follows.check(EVENTS, kept(2, 4))


def test_a_silent_gap_is_a_loss() -> None:
    """Missing trimmed events without a notification is a violation."""
    with pytest.raises(Violation, match="a follower missed"):
        follower([EVENTS[0], EVENTS[3]], 4).check(EVENTS, kept(4))


def test_false_gap_report_is_detected() -> None:
    """Reporting a gap whose events still exist is a violation."""
    follows = follower(EVENTS[:1], 1)
    follows.on_compacted(4)
    with pytest.raises(Violation, match="gaps that do not exist"):
        follows.check(EVENTS[:3], kept(1, 2, 3))


@pytest.mark.parametrize(
    ("max_age_ms", "max_events", "taken"),
    [(None, 1, [1, 3]), (150, None, [1]), (150, 2, [1]), (50, 3, [1, 3]), (None, 9, [])],
)
def test_rule_may_delete_old_or_excess_events(
    max_age_ms: int | None, max_events: int | None, taken: list[int]
) -> None:
    """A rule may delete its oldest events, but none of another topic."""
    connection = apsw.Connection(":memory:")
    connection.execute(wall_clock.SCHEMA)  # no clock corrections
    machine = SimpleNamespace(connection=connection, steady_ms=400)
    node = cast(Node, SimpleNamespace(machine=machine))
    rule = ModelRetentionRule(FREE, [FREE], max_age_ms, max_events)
    assert [event.revision for event in rule.removable(EVENTS, node)] == taken
