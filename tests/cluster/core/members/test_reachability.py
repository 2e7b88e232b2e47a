"""Tests for when the leader reports a member as unreachable or healthy."""

from hypothesis import given
from hypothesis import strategies as st

from cluster.core.members.reachability import HEALTHY_AFTER_S, UNREACHABLE_AFTER_S, Reachability
from hooks.replicated.reports import HEALTHY, UNREACHABLE


def states(
    reachability: Reachability, now: float, connected: bool, unhealthy: tuple[str, ...] = ()
) -> str:
    """Return the state changes that are due, with `b` as the only peer."""
    return " ".join(
        change.state for change in reachability.due(now, "a", {"b": connected}, unhealthy)
    )


def test_long_disconnection_is_reported() -> None:
    """A disconnected member is reported after the delay, repeatedly until the log records it."""
    reachability = Reachability()
    assert states(reachability, 10.0, True) == ""
    assert states(reachability, 11.0, False) == ""
    assert states(reachability, 11.0 + UNREACHABLE_AFTER_S - 0.1, False) == ""
    assert states(reachability, 11.0 + UNREACHABLE_AFTER_S, False) == UNREACHABLE
    assert states(reachability, 20.0, False) == UNREACHABLE
    assert states(reachability, 21.0, False, ("b",)) == ""


def test_short_disconnection_is_not_reported() -> None:
    """Short disconnections are not reported, because each one restarts the timer."""
    reachability = Reachability()
    for second in range(20):
        assert states(reachability, float(second), second % 3 > 0) == ""


def test_reconnected_member_is_reported_once_stable() -> None:
    """A member that stays connected is reported healthy, even by a leader that missed the
    outage."""
    reachability = Reachability()
    assert states(reachability, 5.0, True, ("b",)) == ""
    assert states(reachability, 5.0 + HEALTHY_AFTER_S, True, ("b",)) == HEALTHY
    assert states(reachability, 7.0, True) == ""


def test_new_leader_restarts_the_timer() -> None:
    """A new leader restarts the timer, since it cannot know how long a member has been down."""
    reachability = Reachability()
    assert states(reachability, 5.0, False) == ""
    reachability.forget()
    assert states(reachability, 8.5, False) == ""
    assert states(reachability, 8.5 + UNREACHABLE_AFTER_S, False) == UNREACHABLE


def test_leader_reports_itself_healthy() -> None:
    """A leader marked unhealthy reports itself healthy at once, since a majority elected it."""
    reachability = Reachability()
    (change,) = reachability.due(1.0, "a", {"b": True}, ["a"])
    assert (change.node, change.state) == ("a", HEALTHY)


def test_a_member_that_was_removed_is_forgotten() -> None:
    """Removing a member clears its timer, so a later member of the same name starts afresh."""
    reachability = Reachability()
    states(reachability, 1.0, False)
    assert reachability.due(2.0, "a", {}, []) == []
    assert states(reachability, 2.0 + UNREACHABLE_AFTER_S - 0.5, False) == ""


@given(st.lists(st.tuples(st.floats(0.1, 5.0), st.booleans()), max_size=30))
def test_reports_alternate_and_match_the_connection_state(steps: list[tuple[float, bool]]) -> None:
    """If reports are applied at once, states alternate and each has held for its full delay."""
    reachability, now, unhealthy, since, was_connected = Reachability(), 0.0, False, 0.0, None
    for step, connected in steps:
        now += step
        if connected is not was_connected:
            was_connected, since = connected, now
        for change in reachability.due(now, "a", {"b": connected}, ["b"] if unhealthy else []):
            assert connected is (change.state == HEALTHY)
            assert unhealthy is (change.state == HEALTHY)
            delay = HEALTHY_AFTER_S if connected else UNREACHABLE_AFTER_S
            assert now - since >= delay
            unhealthy = not unhealthy
