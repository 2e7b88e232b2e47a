"""Looking events up one by one: what readers get, and each batch opened once."""

import pytest

from pubsub import limits, log, lookup
from pubsub.lookup import Lookup
from tests.pubsub.small_machine import SmallMachine


def test_a_lookup_finds_what_a_reader_gets() -> None:
    """Every event of every batch, in all its fields; nothing where there is none."""
    machine = SmallMachine()
    machine.publish("a", "b", "c")
    machine.publish("d", meta=["ann", 7, 3, 1])
    known = Lookup()

    found = [known.event_at(machine.connection, revision) for revision in range(6)]

    assert found[1:5] == log.read(machine.connection, 1, 10, 1 << 20)
    assert (found[0], found[5]) == (None, None)


def test_an_event_that_retention_took_is_not_found() -> None:
    """Neither is it remembered from before, nor are its neighbours lost."""
    machine = SmallMachine()
    machine.publish("a", "b")
    known = Lookup()
    assert known.event_at(machine.connection, 1) is not None
    (batch,) = log.batches(machine.connection, 1)

    log.remove_events(machine.connection, batch, log.places(batch)[1:])

    left = known.event_at(machine.connection, 2)
    assert known.event_at(machine.connection, 1) is None
    assert left is not None
    assert left.key == "b"


def test_neighbours_cost_one_look_into_their_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command about each event of a large batch must not read it as often as it has events."""
    machine = SmallMachine()
    machine.publish(*map(str, range(500)))
    opened: list[int] = []
    places = lookup._offsets

    def counted(blob: bytes) -> list[int]:
        opened.append(len(blob))
        return places(blob)

    monkeypatch.setattr(lookup, "_offsets", counted)
    known = Lookup()

    keys = [known.event_at(machine.connection, 1 + n) for n in range(500)]

    assert [event.key for event in keys if event] == [str(n) for n in range(500)]
    assert len(opened) == 1


def test_what_is_held_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest batch goes first; one that is larger than the bound is held alone."""
    assert limits.LOOKUP_BYTES_MAX > 0
    machine = SmallMachine()
    for key in "abc":
        machine.publish(key)
    size = machine.connection.execute("SELECT max(length(events)) FROM event_batches").get
    monkeypatch.setattr(lookup, "LOOKUP_BYTES_MAX", 2 * size)
    known = Lookup()

    for revision in (1, 2, 3):
        assert known.event_at(machine.connection, revision) is not None

    assert [first for first, _ in known._opened] == [2, 3]
    assert known._held_bytes == 2 * size
