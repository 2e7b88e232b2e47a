"""The index that finds the readers interested in an event."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub.reader_index import ReaderIndex
from tests.tremula.events.strategies import patterns, topics
from tremula.events.topics import Pattern

keys = st.text("ab/", max_size=4)
wants = st.tuples(patterns, keys)
events = st.lists(st.tuples(topics, st.none() | keys), min_size=1, max_size=8)


def _selection(number: int, text: str) -> tuple[str, str | None]:
    """Return the prefix and the key of a reader. Every other one selects a key."""
    return ("", text) if number % 2 else (text, None)


def _selects(number: int, text: str, key: str | None) -> bool:
    return key == text if number % 2 else (key or "").startswith(text)


@pytest.mark.slow
@given(st.lists(st.tuples(wants, st.booleans()), max_size=12), events)
def test_each_reader_is_found_once(
    readers: list[tuple[tuple[str, str], bool]], events: list[tuple[str, str | None]]
) -> None:
    """The index finds the same readers as a check of each one, also after some are removed."""
    interests: ReaderIndex[int] = ReaderIndex()
    for number, ((pattern, prefix), _) in enumerate(readers):
        interests.add(number, Pattern(pattern), *_selection(number, prefix))

    def check(staying: list[int]) -> None:
        for topic, key in events:
            expected = [
                number
                for number in staying
                if Pattern(readers[number][0][0]).matches(topic)
                and _selects(number, readers[number][0][1], key)
            ]
            assert expected == sorted(interests.readers_for(topic, key))

    check([*range(len(readers))])
    for number, ((pattern, prefix), is_leaving) in enumerate(readers):
        if is_leaving:
            interests.remove(number, Pattern(pattern), *_selection(number, prefix))
    check([number for number, (_, is_leaving) in enumerate(readers) if not is_leaving])
