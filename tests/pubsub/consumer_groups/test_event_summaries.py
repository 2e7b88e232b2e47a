"""Event summaries, which let a fetch inspect events without decoding them."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import event_summaries, log
from pubsub.event_summaries import SummaryCache, summarize
from tests.pubsub.small_machine import SmallMachine
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.event import SYSTEM_TOPICS, array_header, decode
from tremula.limits import events as limits

values = st.recursive(st.none() | st.integers(0, 9) | st.binary(max_size=5), st.lists, max_leaves=5)
topics = st.sampled_from(["orders.created", "a", *SYSTEM_TOPICS, 99])


def packed(topic: Any, key: str | None, data: Any) -> bytes:
    data = ["g", *data] if SYSTEM_TOPICS.get(topic) in ADDRESSED else data
    return bytes(msgpack.packb((topic, key, data, None)))


@pytest.mark.slow
@given(st.lists(st.none() | st.builds(packed, topics, st.none() | st.text(), st.lists(values))))
def test_summaries_match_the_decoded_events(events: list[bytes | None]) -> None:
    """Summaries match the decoded topic, key, recipient and size, and are None for deleted
    events."""
    blob = array_header(len(events)) + b"".join(event or b"\xc0" for event in events)

    found = [(at, item) for at, item in enumerate(summarize(blob)) if item is not None]

    assert found == [
        (event.ordinal, (event.topic, event.key, recipient(event), event.size_bytes))
        for event in decode(blob, 1, 1, 0, 0, len(events))
    ]
    assert len(summarize(blob)) == len(events)


def test_a_trimmed_batch_is_summarised_again() -> None:
    """A batch that lost an event has a different size, so its cached summary is not reused."""
    machine = SmallMachine()
    machine.publish("k", "l")
    cache = SummaryCache()
    sizes = [machine.connection.execute("SELECT length(events) FROM event_batches").get]
    assert None not in cache.of_batch(machine.connection, 1, sizes[0])
    (batch,) = log.batches(machine.connection, 1)

    log.remove_events(machine.connection, batch, log.event_locations(batch)[1:])

    sizes.append(machine.connection.execute("SELECT length(events) FROM event_batches").get)
    assert cache.of_batch(machine.connection, 1, sizes[1])[0] is None


def test_the_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache evicts the oldest batches first, and keeps an oversized batch on its own."""
    assert limits.EVENT_SUMMARIES_MAX > 0
    monkeypatch.setattr(event_summaries, "EVENT_SUMMARIES_MAX", 3)
    machine = SmallMachine()
    cache = SummaryCache()
    for keys in (["k"], ["k", "l"], ["k"] * 5, ["k"]):
        first = machine.publish(*keys)
        size = machine.connection.execute(
            "SELECT length(events) FROM event_batches WHERE first_revision = ?", (first,)
        ).get
        assert len(cache.of_batch(machine.connection, first, size)) == len(keys)
    assert cache._size == 1
    assert list(cache._batches) == [(9, size)]
