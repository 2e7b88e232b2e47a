"""How the hook service handles attempt outcomes: retries, dead letters and effects."""

import pytest
import trio
from trio.testing import MockClock

from pubsub.consumer_groups import dead_letters
from tests.harness.waiting import until
from tests.hooks.fleet import assert_in_order, running_fleet
from tremula import effects
from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.runtime.api.context import HookContext
from tremula.values.rejection import Rejection


async def test_failing_event_is_retried_and_then_dead_lettered(clock: MockClock) -> None:
    """Retries back off, each error is recorded, and later events of the key still run."""

    async def fails(context: HookContext) -> None:
        if context.revision == 1:
            raise ValueError(f"attempt {context.attempt}")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, max_attempts=4)
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        assert [run.attempt for run in fleet.begun] == [1, 2, 3, 4, 1]
        delays = [
            later.began - earlier.began
            for earlier, later in zip(fleet.begun, fleet.begun[1:4], strict=False)
        ]
        for pause, ceiling in zip(delays, (0.1, 0.2, 0.4), strict=True):
            assert ceiling / 2 <= pause <= ceiling + 0.05
        (letter,) = fleet.cluster.dead_letters("h")
        assert (letter["revision"], letter["attempts"]) == (1, 4)
        assert letter["error"].startswith("ValueError: attempt 4")
        details = dead_letters.show(fleet.cluster.connection, "hook.h", 1)
        assert not isinstance(details, Rejection)
        failures = [(each["number"], each["error"][:21]) for each in details["failures"]]
        assert failures == [(n, f"ValueError: attempt {n}") for n in range(1, 5)]
        metrics = a.service.works[0].metrics
        assert (metrics.attempts, metrics.failures, metrics.retries) == (5, 4, 3)
        assert (metrics.completed, metrics.dead_letters) == (1, 1)


async def test_a_handler_may_skip_what_it_cannot_handle(clock: MockClock) -> None:
    """With on_failure = "skip", a failing event is skipped and counted."""

    async def fails(context: HookContext) -> None:
        raise ValueError

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, max_attempts=1, on_failure="skip")
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        assert fleet.cluster.dead_letters("h") == []
        assert a.service.works[0].metrics.skipped == 1


@pytest.mark.slow
async def test_blocked_key_does_not_block_other_keys(clock: MockClock) -> None:
    """With on_failure = "block", a poison key is retried until it succeeds while others proceed."""
    healed = False

    async def poisoned(context: HookContext) -> None:
        if context.key == "poison" and not healed:
            raise ValueError

    async with running_fleet(
        partition_events_max=8, handler_events_max=16, read_events_max=8, completed_ahead_max=64
    ) as fleet:
        fleet.add_handler("h", poisoned, max_attempts=1, on_failure="block", partitions=4)
        (a,) = await fleet.start("a")
        for number in range(400):
            fleet.cluster.put("poison" if number % 4 == 0 else f"k{number % 40}")
        await until(lambda: len(fleet.ended) >= 200)
        await trio.sleep(30)
        work = a.service.works[0]
        assert sum(partition.unfinished for partition in work.partitions.values()) == 100
        assert all(len(p.completed_above) <= 64 + 16 for p in work.partitions.values())
        healed = True
        await fleet.until_done("h")
        assert sorted(fleet.revisions("h")) == list(range(1, 401))
        assert_in_order(fleet, "h")


async def test_effects_are_applied_once_with_their_event(clock: MockClock) -> None:
    """A handler's effects are applied when its event completes, with the event as their cause."""

    async def answers(context: HookContext) -> list[Effect]:
        return [effects.publish("seen", b"", key=context.key), effects.put("copy", b"x")]

    async with running_fleet() as fleet:
        fleet.add_handler("h", answers, pattern="orders.*")
        await fleet.start("a")
        fleet.cluster.do("publish", "orders.created", "k", b"", None, None)
        await fleet.until_done("h", 1)
        events = fleet.cluster.read(2, 10, 10_000)
        assert isinstance(events, list)
        assert [(event.topic, event.key) for event in events] == [
            ("seen", "k"),
            ("hooks.kv.write_committed", "copy"),
        ]
        assert all(event.causation_id == 1 and event.hops == 1 for event in events)
        assert fleet.cluster.value("copy") == b"x"


async def test_lost_response_applies_effects_once(clock: MockClock) -> None:
    """A checkpoint whose response was lost is resent without duplicating its effects."""

    async def answers(context: HookContext) -> list[Effect]:
        return [effects.publish("seen", b"")]

    async with running_fleet() as fleet:
        fleet.add_handler("h", answers, pattern="orders.*")
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        a.port.responses_to_lose = 3
        fleet.cluster.do("publish", "orders.created", "k", b"", None, None)
        await fleet.until_done("h", 1)
        assert fleet.cluster.revision == 2


async def test_refused_effects_make_a_dead_letter(clock: MockClock) -> None:
    """If one effect is rejected, none is applied and the dead letter records the reason."""

    async def asks_too_much(context: HookContext) -> list[Effect]:
        return [effects.put("a", b"1"), effects.put("b", b"2", expected_revision=9)]

    async with running_fleet() as fleet:
        fleet.add_handler("h", asks_too_much, pattern="orders.*")
        (a,) = await fleet.start("a")
        fleet.cluster.do("publish", "orders.created", "k", b"", None, None)
        await fleet.until_done("h")
        assert fleet.cluster.value("a") is None
        (letter,) = fleet.cluster.dead_letters("h")
        assert "revision_mismatch" in letter["error"]
        metrics = a.service.works[0].metrics
        assert (metrics.effects_refused, metrics.dead_letters, metrics.completed) == (1, 1, 0)


async def test_a_handler_that_writes_what_it_watches_is_stopped(clock: MockClock) -> None:
    """A causation chain stops at the hop limit, and its last event becomes a dead letter."""

    async def echoes(context: HookContext) -> list[Effect]:
        return [effects.put(f"{context.key}+", b"again")]

    async with running_fleet() as fleet:
        fleet.add_handler("h", echoes)
        await fleet.start("a")
        fleet.cluster.put("k")
        await until(lambda: fleet.cluster.dead_letters("h"))
        await trio.sleep(10)
        assert "hops_exceeded" in fleet.cluster.dead_letters("h")[0]["error"]
        assert fleet.cluster.revision == 1 + 16 + 1, "the last event reports the failure"


async def test_a_request_that_ends_a_loop_is_not_retried(clock: MockClock) -> None:
    """A handler that retries for long would otherwise hold its key for each event of the loop."""

    async def loops(context: HookContext) -> None:
        raise Rejected("hops_exceeded", "a loop")

    async with running_fleet() as fleet:
        fleet.add_handler("h", loops, on_failure="block")
        await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        assert [letter["attempts"] for letter in fleet.cluster.dead_letters("h")] == [1]


async def test_handler_resumes_when_dead_letter_queue_has_space(clock: MockClock) -> None:
    """A rejected checkpoint is retried until it is accepted, and nothing is lost."""

    async def fails(context: HookContext) -> None:
        raise ValueError

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, max_attempts=1)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        held = "UPDATE consumer_groups SET dead_held = ?"
        fleet.cluster.connection.execute(held, (10_000,))
        fleet.cluster.put("k")
        await trio.sleep(10)
        metrics = a.service.works[0].metrics
        assert 1 <= metrics.checkpoints_refused <= 10
        fleet.cluster.connection.execute(held, (0,))
        await fleet.until_done("h")
        assert [letter["revision"] for letter in fleet.cluster.dead_letters("h")] == [1]
        assert len(fleet.begun) == 1
