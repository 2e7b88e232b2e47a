"""A member that accepts packed events gets exactly what any other member would get."""

from random import Random
from typing import Any

import pytest

from pubsub import groups, log
from pubsub.consumer_groups import membership
from pubsub.consumer_groups.split_batches import SplitBatches
from pubsub.consumption import Consumption
from tests.pubsub.consumer_groups.member_stream import TTL, Source, items_of
from tests.pubsub.small_machine import SmallMachine
from tremula.events.event import GROUP_EVENT_REPLAYED, KV_DELETE_COMMITTED, Event


def with_backlog(random: Random) -> SmallMachine:
    """Create batches of mixed topics, among them small ones, one with a replay, and one with
    gaps."""
    machine = SmallMachine()
    topics = [("orders.a", []), ("orders.b", []), ("other", []), (KV_DELETE_COMMITTED, [1, 2])]

    def emit(apply: Any, count: int, has_replay: bool) -> None:
        for topic, data in random.choices(topics[: random.randint(1, 4)], k=count):
            apply.emit(topic, random.choice([None, *"abcdefgh"]), data, None)
        if has_replay:
            apply.emit(GROUP_EVENT_REPLAYED, "a", ["g", 1], None)

    for number, count in enumerate((100, 3, 64, 70, 90, 1, 300)):
        machine.do(emit, count, number == 3)
    batch = list(log.batches(machine.connection, 1))[4]
    log.remove_events(machine.connection, batch, log.event_locations(batch)[::2])
    machine.do(groups.define, "g", random.choice(["orders.>", "orders.b", ">"]), 4, "earliest", 0)
    machine.do(membership.join, "g", "a", TTL)
    return machine


@pytest.mark.parametrize("seed", range(20))
def test_packing_changes_nothing_but_the_form(seed: int) -> None:
    """Items, their numbers and the final position agree, whatever the credits and limits."""
    random = Random(seed)
    machine = with_backlog(random)
    if seed % 2:
        machine.do(membership.join, "g", "b", TTL)  # half of the partitions are now releasing
    outcomes, packed = [], 0
    for batches in (None, SplitBatches()):
        consumption, items = Consumption("g", "a"), []
        while consumption.next_revision <= machine.revision:
            consumption.grant(random.choice((0, 1, 7, 200)))
            credits, limit = consumption.credits, random.choice((1, 32, 256))
            sent = consumption.pump(Source(machine), machine.connection, limit, batches=batches)
            assert sent.first_number == len(items) + 1
            assert len(items_of(sent)) == credits - consumption.credits <= credits
            items += items_of(sent)
            packed += sent.packed is not None
        outcomes.append((items, consumption.matched_to, consumption.bookmark()))
    assert outcomes[0] == outcomes[1]
    assert packed


def test_a_rewritten_batch_is_split_again() -> None:
    """Erased data is not served from the cache, even if the batch keeps its size."""
    machine, batches = SmallMachine(), SplitBatches()
    machine.do(lambda apply: [apply.emit("t", None, [b"secret"], None) for _ in range(64)])
    assert batches.at(machine.connection, 1) is batches.at(machine.connection, 64)
    log.replace_data(machine.connection, next(log.batches(machine.connection, 1)), {1: [b"erased"]})

    split = batches.at(machine.connection, 1)
    assert split is not None
    assert [event.data for event in split.pack([0, 1]).decode(Event)] == [
        (b"erased",),
        (b"secret",),
    ]
