"""Lookups of single events, which cache the batches that they open."""

import pytest

from pubsub import log, lookup
from pubsub.lookup import EventLookup
from tests.pubsub.small_machine import SmallMachine
from tremula.limits import events as limits


def test_a_lookup_matches_a_log_read() -> None:
    """A lookup returns the same event as a log read, or None if the revision does not exist."""
    machine = SmallMachine()
    machine.publish("a", "b", "c")
    machine.publish("d", meta=["ann", 7, 3, 1])
    cache = EventLookup()

    found = [cache.event_at(machine.connection, revision) for revision in range(6)]

    assert found[1:5] == log.read(machine.connection, 1, 10, 1 << 20)
    assert (found[0], found[5]) == (None, None)
    assert cache.metas_at(machine.connection, [5, 4, 3, 1, 0]) == {4: ("ann", 7, 3, 1)}


def test_a_deleted_event_is_not_found() -> None:
    """A deleted event is not served from the cache, and the rest of its batch is still found."""
    machine = SmallMachine()
    machine.publish("a", "b")
    cache = EventLookup()
    assert cache.event_at(machine.connection, 1) is not None
    (batch,) = log.batches(machine.connection, 1)

    log.remove_events(machine.connection, batch, log.event_locations(batch)[1:])

    left = cache.event_at(machine.connection, 2)
    assert cache.event_at(machine.connection, 1) is None
    assert cache.metas_at(machine.connection, [1]) == {}
    assert left is not None
    assert left.key == "b"


def test_a_batch_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looking up every event of a large batch parses the batch only once."""
    machine = SmallMachine()
    machine.publish(*map(str, range(500)))
    opened: list[int] = []
    places = lookup._offsets

    def counted(blob: bytes) -> list[int]:
        opened.append(len(blob))
        return places(blob)

    monkeypatch.setattr(lookup, "_offsets", counted)
    cache = EventLookup()

    keys = [cache.event_at(machine.connection, 1 + n) for n in range(500)]

    assert [event.key for event in keys if event] == [str(n) for n in range(500)]
    assert len(opened) == 1


def test_the_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache evicts the oldest batch when it exceeds its byte limit."""
    assert limits.LOOKUP_BYTES_MAX > 0
    machine = SmallMachine()
    for key in "abc":
        machine.publish(key)
    size = machine.connection.execute("SELECT max(length(events)) FROM event_batches").get
    monkeypatch.setattr(lookup, "LOOKUP_BYTES_MAX", 2 * size)
    cache = EventLookup()

    for revision in (1, 2, 3):
        assert cache.event_at(machine.connection, revision) is not None

    assert [first for first, _ in cache._cache] == [2, 3]
    assert cache._cached_bytes == 2 * size
