"""Leased events in their stored form decode to the events of the log, or are not packed at all."""

from collections.abc import Iterable
from random import Random

import pytest

from pubsub import log
from pubsub.consumer_groups.packing import pack
from tests.pubsub.small_machine import SmallMachine
from tremula.events.event import (
    GROUP_EVENT_REDRIVEN,
    GROUP_EVENT_REPLAYED,
    KV_DELETE_COMMITTED,
    Event,
)
from tremula.events.packed_events import PackedEvents


def with_batches(*sizes: int) -> SmallMachine:
    machine = SmallMachine()
    for number, size in enumerate(sizes):
        machine.wall_ms += 1
        keys = ["k" * (each % 40) for each in range(size)]
        machine.publish(*keys, topic=f"t.{number}", meta=["actor", number, None, 1][: number % 5])
    return machine


def packed(machine: SmallMachine, revisions: Iterable[int]) -> list[PackedEvents] | None:
    return pack(machine.connection, [[revision, 1] for revision in revisions])


@pytest.mark.parametrize("seed", range(20))
def test_packed_events_equal_those_of_the_log(seed: int) -> None:
    """Any selection from batches of any size has the same fields and topics after decoding."""
    random = Random(seed)
    machine = with_batches(*(random.choice((1, 1, 2, 15, 16, 70)) for _ in range(12)), 20)
    machine.do(lambda apply: apply.emit(KV_DELETE_COMMITTED, "k", [1, 2], None))
    events = log.read(machine.connection, 1, 1_000, 1 << 20)
    chosen = sorted(random.sample(events, random.randint(max(16, len(events) // 8), len(events))))

    found = packed(machine, [event.revision for event in chosen])
    assert found is not None
    assert [event for each in found for event in each.decode(Event)] == chosen
    assert {topic for each in found for topic in each.topics()} == {e.topic for e in chosen}


@pytest.mark.parametrize("topic", [GROUP_EVENT_REPLAYED, GROUP_EVENT_REDRIVEN])
def test_an_addressed_event_is_not_packed(topic: int) -> None:
    """Its item also carries the original event."""
    machine = with_batches(20)
    machine.do(lambda apply: apply.emit(topic, "k", ["g", 1], None))

    assert packed(machine, range(1, 21))
    assert packed(machine, range(1, 22)) is None


@pytest.mark.parametrize("batch_number", range(3))
@pytest.mark.parametrize("kept", [0, 19])
def test_a_removed_event_is_not_packed(batch_number: int, kept: int) -> None:
    """Retention may have removed part of a batch, or all of it."""
    machine = with_batches(20, 20, 20)
    batch = list(log.batches(machine.connection, 1))[batch_number]
    log.remove_events(machine.connection, batch, log.event_locations(batch)[:kept])

    assert packed(machine, range(1, 61)) is None


def test_only_many_new_events_are_packed() -> None:
    """Redeliveries keep their attempt and their order, and a few events are not worth a search."""
    machine = with_batches(1_000)
    leased = [[revision, 1] for revision in range(1, 17)]

    assert pack(machine.connection, leased)
    assert pack(machine.connection, [*leased, [17, 2]]) is None
    assert pack(machine.connection, [[17, 1], *leased]) is None
    assert pack(machine.connection, leased[1:]) is None
    assert packed(machine, range(900, 916)) is None
