"""Rendering the events of a correlation as a causation tree."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub.index.trace import Branch, lines, tree
from tremula.events.event import Event


def event(revision: int, causation_id: int | str | None = None) -> Event:
    """Build an event with the given cause."""
    return Event(revision, "t", None, (), None, 1, causation_id, 0, None, 0, revision, 0, 10)


def rendered(*events: Event) -> list[str]:
    """Return the rendered lines of the tree."""
    return [f"{line.prefix}{line.event.revision}" for line in lines(tree(events))]


def test_a_tree_shows_what_caused_what() -> None:
    """Each event appears below its cause, with siblings in log order."""
    events = [event(1), event(2, 1), event(3, 1), event(4, 2), event(5, 3), event(6, 4)]
    assert rendered(*reversed(events)) == [
        "1",
        "├─ 2",
        "│  └─ 4",
        "│     └─ 6",
        "└─ 3",
        "   └─ 5",
    ]


def test_an_event_without_a_known_cause_is_a_root() -> None:
    """An event whose cause is deleted, in another cluster or invalid becomes a root."""
    events = [event(5, 2), event(6, "elsewhere-5"), event(7, 7), event(8, 9), event(9)]
    assert rendered(*events) == ["5", "6", "7", "8", "9"]


def test_a_duplicate_event_appears_once() -> None:
    """A duplicate event appears once, because a query's pages may repeat the root."""
    assert rendered(event(1), event(1), event(2, 1)) == ["1", "└─ 2"]


def test_a_long_chain_is_drawn() -> None:
    """A chain of thousands of events renders without reaching the recursion limit."""
    assert len(rendered(*(event(n, n - 1) for n in range(1, 3_000)))) == 2_999


@pytest.mark.slow
@given(st.dictionaries(st.integers(1, 30), st.none() | st.integers(0, 40) | st.text(max_size=2)))
def test_every_event_appears_once(causes: dict[int, int | str | None]) -> None:
    """For any causes, each event has exactly one line, one level deeper than its cause."""
    events = [event(revision, cause) for revision, cause in causes.items()]
    found = list(lines(tree(events)))
    assert sorted(line.event.revision for line in found) == sorted(causes)
    depths = {line.event.revision: line.depth for line in found}
    for revision, cause in causes.items():
        is_known = isinstance(cause, int) and cause in causes and cause < revision
        assert depths[revision] == (depths[cause] + 1 if is_known else 0)  # type: ignore[index]


def test_a_tree_without_events_is_empty() -> None:
    """A tree built from no events has no roots."""
    roots: list[Branch] = tree([])
    assert roots == []
