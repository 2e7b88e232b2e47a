"""Node reports: each emits exactly one event, however often it is submitted."""

from typing import Any

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hooks.replicated import reports
from hooks.replicated.reports import HEALTHY, UNREACHABLE
from pubsub.apply import Apply
from tremula.events.event import (
    SYSTEM_CONFIG_RELOADED,
    SYSTEM_HEALTH_CHANGED,
    SYSTEM_NODE_STARTED,
    SYSTEM_NODE_STOPPED,
    SYSTEM_SNAPSHOT_CREATED,
    SYSTEM_SNAPSHOT_INSTALLED,
    Event,
    array_header,
    decode,
)
from tremula.limits.events import REPORT_TEXT_BYTES_MAX, REPORT_TEXTS_MAX, REPORTING_NODES_MAX
from tremula.values.rejection import Rejection

STARTED = (SYSTEM_NODE_STARTED, "a", 77, 1, ["0.1.0", "00ff"])


def make_apply() -> Apply:
    connection = apsw.Connection(":memory:")
    connection.execute(reports.SCHEMA)
    return Apply(connection)


def events(apply: Apply) -> list[Event]:
    packed = apply.packed_events
    return decode(array_header(len(packed)) + b"".join(packed), 1, 1, 1, 0, 100)


@pytest.mark.parametrize(
    ("code", "data"),
    [
        (SYSTEM_SNAPSHOT_CREATED, (900, 4, 65_536)),
        (SYSTEM_SNAPSHOT_INSTALLED, (900, 4, 65_536, None)),
        (SYSTEM_SNAPSHOT_INSTALLED, (900, 4, 65_536, "b")),
        (SYSTEM_NODE_STARTED, ("0.1.0", "00ff")),
        (SYSTEM_NODE_STOPPED, (None,)),
        (SYSTEM_CONFIG_RELOADED, (True, ("handler x",), ())),
    ],
)
def test_report_emits_an_event(code: int, data: tuple[Any, ...]) -> None:
    """A report emits one event whose data starts with the node's name."""
    apply = make_apply()
    assert reports.report(apply, code, "a", 77, 1, data) == 1
    assert [event.data for event in events(apply)] == [("a", *data)]


def test_repeated_report_emits_no_event() -> None:
    """A report whose number was already used is ignored, even after a newer report."""
    apply = make_apply()
    assert reports.report(apply, *STARTED) == 1
    assert reports.report(apply, *STARTED) == 0
    assert reports.report(apply, SYSTEM_NODE_STOPPED, "a", 77, 2, ["asked"]) == 2
    assert reports.report(apply, *STARTED) == 0
    assert len(events(apply)) == 2


def test_report_numbers_are_per_node_and_per_start() -> None:
    """Report numbers start at one for each node, and again after each restart."""
    apply = make_apply()
    code, _, _, number, data = STARTED
    revisions = [
        reports.report(apply, code, node, start, number, data)
        for node, start in (("a", 77), ("a", 78), ("b", 77))
    ]
    assert revisions == [1, 2, 3]


@pytest.mark.parametrize(
    "arguments",
    [
        (99, "a", 77, 1, []),
        ("24", "a", 77, 1, ["0.1.0", "00ff"]),
        (SYSTEM_HEALTH_CHANGED, "a", 77, 1, ["healthy", "unreachable", None]),
        (SYSTEM_NODE_STARTED, "", 77, 1, ["0.1.0", "00ff"]),
        (SYSTEM_NODE_STARTED, "a" * 257, 77, 1, ["0.1.0", "00ff"]),
        (SYSTEM_NODE_STARTED, "a", -1, 1, ["0.1.0", "00ff"]),
        (SYSTEM_NODE_STARTED, "a", 77, 0, ["0.1.0", "00ff"]),
        (SYSTEM_NODE_STARTED, "a", 77, 1, ["0.1.0"]),
        (SYSTEM_NODE_STARTED, "a", 77, 1, None),
        (SYSTEM_NODE_STARTED, "a", 77, 1, ["0.1.0", 3]),
        (SYSTEM_NODE_STOPPED, "a", 77, 1, ["x" * (REPORT_TEXT_BYTES_MAX + 1)]),
        (SYSTEM_CONFIG_RELOADED, "a", 77, 1, [1, [], []]),
        (SYSTEM_CONFIG_RELOADED, "a", 77, 1, [True, ["x"] * (REPORT_TEXTS_MAX + 1), []]),
        (SYSTEM_CONFIG_RELOADED, "a", 77, 1, [True, [3], []]),
    ],
)
def test_malformed_report_is_rejected(arguments: tuple[Any, ...]) -> None:
    """A malformed report is rejected without emitting an event or using up its number."""
    apply = make_apply()
    assert isinstance(reports.report(apply, *arguments), Rejection)
    assert reports.report(apply, *STARTED) == 1


any_value = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3) | st.binary(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner),
    max_leaves=6,
)


@pytest.mark.slow
@given(st.tuples(*[any_value] * 5), st.tuples(*[any_value] * 3))
def test_arbitrary_arguments_never_raise(report: tuple[Any, ...], health: tuple[Any, ...]) -> None:
    """Arbitrary arguments produce a revision or a rejection, never an exception."""
    apply = make_apply()
    for result in (reports.report(apply, *report), reports.health(apply, *health)):
        assert isinstance(result, int | Rejection)


def test_health_report_emits_an_event_only_on_a_change() -> None:
    """A node starts out healthy, and only a report that changes its health emits an event."""
    apply = make_apply()
    states = [HEALTHY, UNREACHABLE, UNREACHABLE, HEALTHY, HEALTHY, UNREACHABLE]
    revisions = [reports.health(apply, "a", state, "why") for state in states]
    assert revisions == [0, 1, 0, 2, 0, 3]
    assert [event.data for event in events(apply)] == [
        ("a", HEALTHY, UNREACHABLE, "why"),
        ("a", UNREACHABLE, HEALTHY, "why"),
        ("a", HEALTHY, UNREACHABLE, "why"),
    ]
    assert reports.unhealthy(apply.connection) == {"a": UNREACHABLE}


@pytest.mark.parametrize("arguments", [("", HEALTHY), ("a", "ill"), ("a", 3), ("a", HEALTHY, 3)])
def test_malformed_health_report_is_rejected(arguments: tuple[Any, ...]) -> None:
    """A health report with an invalid node, state or reason is rejected."""
    assert isinstance(reports.health(make_apply(), *arguments), Rejection)


def test_a_removed_node_is_forgotten() -> None:
    """A removed node that returns is healthy, and its report numbers start again."""
    apply = make_apply()
    reports.report(apply, *STARTED)
    reports.health(apply, "a", UNREACHABLE)
    reports.forget(apply.connection, "a")
    assert reports.unhealthy(apply.connection) == {}
    assert reports.report(apply, *STARTED) == 3


def test_number_of_reporting_nodes_is_limited() -> None:
    """Reports from new nodes are rejected at the limit, which keeps the tables small."""
    apply = make_apply()
    for number in range(REPORTING_NODES_MAX):
        reports.report(apply, SYSTEM_NODE_STOPPED, f"n{number}", 1, 1, [None])
        reports.health(apply, f"n{number}", UNREACHABLE)
    refused = [
        reports.report(apply, *STARTED),
        reports.health(apply, "a", UNREACHABLE),
    ]
    assert [isinstance(one, Rejection) and one.code for one in refused] == ["limit_exceeded"] * 2
    assert reports.report(apply, SYSTEM_NODE_STOPPED, "n0", 1, 2, [None]) != 0
