"""Redelivering events to a handler, by redriving its dead letters or by a replay."""

from typing import Any

import pytest
from trio.testing import MockClock

from tests.hooks.fleet import returns_immediately, running_fleet
from tremula.effects import put
from tremula.events.addressing import REDRIVEN, REPLAYED
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import Delivery, to_redelivery


def event(revision: int, topic: str, data: tuple[Any, ...], key: str | None = "k") -> Event:
    return Event(revision, topic, key, data, "ann", None, None, 0, None, 0, 1, 0, 10)


@pytest.mark.slow
async def test_a_redriven_event_runs_its_handler_again_and_no_other(clock: MockClock) -> None:
    """A redrive removes the dead letter and delivers the original event, marked as replayed."""
    seen: list[tuple[int, str, bool, int]] = []

    async def fails_once(context: HookContext) -> None:
        seen.append((context.revision, context.topic, context.replayed, context.delivery.redrives))
        if not context.replayed:
            raise ValueError("not now")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails_once, max_attempts=1, on_failure="dead_letter")
        fleet.add_handler("other", returns_immediately)
        await fleet.start("a", "b")
        fleet.cluster.put("k1")
        await fleet.until_done("h")
        assert [letter["revision"] for letter in fleet.cluster.dead_letters("h")] == [1]

        assert fleet.cluster.do("dlq.redrive", "hook.h", [1]) == [[1, 3]]
        await fleet.until_done("h")
        await fleet.until_done("other")

        topic = "hooks.kv.write_committed"
        assert seen == [(1, topic, False, 0), (1, topic, True, 1)]
        assert fleet.revisions("other") == [1]
        assert fleet.cluster.dead_letters("h") == []


@pytest.mark.slow
async def test_a_replay_runs_a_handler_again_in_order(clock: MockClock) -> None:
    """A replay delivers each event in its range once more, and only to the target handler."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("other", returns_immediately)
        await fleet.start("a", "b")
        for number in range(6):
            fleet.cluster.put(f"k{number % 2}")
        await fleet.until_done("h")
        first = fleet.revisions("h")

        fleet.cluster.do("replay.start", "hook.h", 2, 5)
        fleet.cluster.do("replay.step", 1, 100)
        await fleet.until_done("h")
        await fleet.until_done("other")

        assert sorted(first) == [1, 2, 3, 4, 5, 6]
        assert sorted(fleet.revisions("h")[6:]) == [2, 3, 4, 5]
        assert len(fleet.revisions("other")) == 6


async def test_handler_of_replay_events_gets_the_replay_event(clock: MockClock) -> None:
    """A handler of `hooks.group.>` gets the replay event, while the target gets the original."""
    seen: dict[str, list[str]] = {"h": [], "watcher": []}

    async def record(context: HookContext) -> None:
        seen[context.handler].append(context.topic)

    async with running_fleet() as fleet:
        fleet.add_handler("h", record)
        fleet.add_handler("watcher", record, pattern="hooks.group.>")
        await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        fleet.cluster.do("replay.start", "hook.h", 1, 1)
        fleet.cluster.do("replay.step", 1, 100)
        await fleet.until_done("h")
        await fleet.until_done("watcher")
        assert seen == {"h": ["hooks.kv.write_committed"] * 2, "watcher": [REPLAYED]}


@pytest.mark.slow
async def test_effects_of_a_replay_are_caused_by_it(clock: MockClock) -> None:
    """A replayed event's effects are applied once more, with the replay event as their cause."""

    async def writes(context: HookContext) -> object:
        return [put(f"seen/{context.key}", b"x")] if context.key == "k" else None

    async with running_fleet() as fleet:
        fleet.add_handler("h", writes)
        await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("h", 2)
        fleet.cluster.do("replay.start", "hook.h", 1, 1)
        fleet.cluster.do("replay.step", 1, 100)
        await fleet.until_done("h", 4)
        written = [e for e in fleet.cluster.read(1, 100, 1 << 20) if e.key == "seen/k"]
        assert [(e.causation_id, e.correlation_id) for e in written] == [(1, 1), (3, 1)]


def test_replayed_delivery_has_a_new_revision_and_the_original_event() -> None:
    """A replayed delivery has the replay's revision and the original event, survives serialization
    for the handler host, and is marked as replayed in its CloudEvent."""
    original = event(3, "orders.created", (b"{}", "application/json", None))
    replay_event = event(9, REPLAYED, ("g", 3))

    delivery = to_redelivery(replay_event, lambda revision: original if revision == 3 else None)

    assert delivery is not None
    assert (delivery.revision, delivery.event, delivery.topic) == (9, original, "orders.created")
    assert Delivery.from_wire(delivery.to_wire()) == delivery
    document = delivery.cloud_event("c")
    assert (document["id"], document["replayed"]) == ("c-3", True)
    assert "redrives" not in document
    assert to_redelivery(replay_event, lambda revision: None) is None


def test_a_redriven_event_needs_no_log() -> None:
    """A redrive event contains the original, which is ordered by its topic if it has no key."""
    data = ("g", 3, "orders.created", (b"edited", None, None), 2, 77, ["ann", "c-1"])
    delivery = to_redelivery(event(9, REDRIVEN, data, key=None), lambda revision: None)

    assert delivery is not None
    assert delivery.event.data[0] == b"edited"
    assert (delivery.event.revision, delivery.event.wall_ms) == (3, 77)
    assert delivery.event.correlation_id == "c-1"
    assert (delivery.order_key, delivery.redrives) == ("orders.created", 2)
    assert delivery.cloud_event("c")["redrives"] == 2
