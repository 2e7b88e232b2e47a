"""An outcome that needs a dead letter while those are full holds only its own key."""

from collections.abc import Callable
from functools import partial
from random import Random

import pytest
import trio
from trio.testing import MockClock

from pubsub.consumer_groups import checkpoint
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, running_fleet
from tests.hooks.workers.teams import Teams, simulated
from tremula import AsyncHookContext, hook
from tremula.effects import Effect, increment, put
from tremula.runtime.api.context import HookContext

SetLimit = Callable[[int], None]


@pytest.fixture
def set_limit(monkeypatch: pytest.MonkeyPatch) -> SetLimit:
    setter = partial(monkeypatch.setattr, checkpoint, "DEAD_LETTERS_MAX")
    setter(0)
    return setter


def add_handler(fleet: Fleet, **options: object) -> None:
    async def body(context: HookContext) -> list[Effect]:
        await trio.sleep(0.001)
        events = context.events
        if any(each.topic == "t.fail" for each in events):
            raise ValueError("bad event")
        if any(each.topic == "t.refuse" for each in events):
            return [put("x", b"", expected_revision=1)]
        return [put(str(each.key), str(each.revision)) for each in events]

    fleet.add_handler("h", body, pattern="t.*", max_attempts=1, **options)


def send(fleet: Fleet, verb: str, key: str) -> int:
    return int(fleet.cluster.do("publish", f"t.{verb}", key, b""))


@pytest.mark.parametrize("verb", ["fail", "refuse"])
async def test_only_its_key_waits_and_nothing_runs_twice(
    verb: str, set_limit: SetLimit, autojump_clock: MockClock
) -> None:
    """Other keys continue beyond several folds, and the wait sends no checkpoints."""
    async with running_fleet(
        completed_ahead_max=16, unsettled_events_max=8, checkpoint_events=4
    ) as fleet:
        add_handler(fleet, partitions=1)
        sent = [send(fleet, each, "bad") for each in (verb, "ok", verb, "ok")]
        healthy = [send(fleet, "ok", "good") for _ in range(60)]
        (node,) = await fleet.start("a")
        await until(lambda: fleet.cluster.value("good") == b"%d" % healthy[-1])
        await trio.sleep(5)
        fleet.cluster.submitted.clear()
        await trio.sleep(20)
        assert ("a", "group.checkpoint") not in fleet.cluster.submitted
        assert not node.service.works[0].finished
        assert fleet.cluster.value("bad") is None
        set_limit(1)
        await trio.sleep(1)
        assert fleet.cluster.value("bad") == b"%d" % sent[1]
        set_limit(2)
        await fleet.until_done("h", sent[-1])
        assert fleet.cluster.value("bad") == b"%d" % sent[3]
        assert sorted(run.revision for run in fleet.begun) == sent + healthy


@pytest.mark.slow
async def test_further_keys_are_only_probed_while_nothing_commits(
    set_limit: SetLimit, autojump_clock: MockClock
) -> None:
    """Their functions succeed, so only the commit shows the outage."""
    async with running_fleet(
        handler_events_max=16, partition_events_max=4, read_events_max=8
    ) as fleet:
        add_handler(fleet, concurrency=2)
        sent = [send(fleet, "refuse", f"k{number}") for number in range(200)]
        await fleet.start("a")
        await trio.sleep(5)
        assert len(fleet.begun) < 60
        send(fleet, "ok", "good")
        await until(lambda: fleet.cluster.value("good"))
        set_limit(200)
        await fleet.until_done("h", sent[-1])
        assert len(fleet.begun) == 201


@pytest.mark.slow
@pytest.mark.parametrize("batch_max", [1, 3])
@pytest.mark.parametrize("seed", range(3))
async def test_each_event_commits_once_in_order(
    seed: int, batch_max: int, set_limit: SetLimit, autojump_clock: MockClock
) -> None:
    """Responses are lost, dead letters become free one by one, and partitions move meanwhile."""
    random, sent = Random(seed), []
    async with running_fleet(completed_ahead_max=16) as fleet:
        add_handler(fleet, partitions=2, batch_max=batch_max)
        (node,) = await fleet.start("a")
        for number in range(120):
            verb = random.choice(["fail", "refuse", *["ok"] * 8])
            sent.append(send(fleet, verb, f"k{random.randrange(10)}"))
            set_limit(number // 15)
            node.port.responses_to_lose = int(random.random() < 0.05)
            await trio.sleep(random.choice([0, 0, 0, 0.001, 0.001, 0.3]))
            assert len(fleet.cluster.dead_letters("h")) <= number // 15
        (other,) = await fleet.start("b")
        await until(lambda: other.service.works[0].partitions)
        set_limit(120)
        await fleet.until_done("h", sent[-1])
        events = fleet.cluster.read(1, 1_000, 1 << 20)
        writes = [(e.key, int(e.data[0])) for e in events if e.topic.startswith("hooks.kv.")]
        assert sorted(writes, key=lambda each: str(each[0])) == sorted(writes)
        dead = [each["revision"] for each in fleet.cluster.dead_letters("h")]
        assert sorted(dead + [revision for _, revision in writes]) == sent


@hook("shop.orders", name="shop.pack", max_attempts=1, partitions=1)
async def count(context: AsyncHookContext) -> list[Effect]:
    total = int(await context.store.get("total") or 0)
    refused = [increment("text")] if context.key == "bad" else []
    return [put("total", str(total + 1)), *refused]


@pytest.mark.slow
def test_transactions_do_not_see_held_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls to other keys succeed. The held transactions conflict later, and run again."""
    monkeypatch.setattr(checkpoint, "DEAD_LETTERS_MAX", 0)

    async def scenario(teams: Teams) -> None:
        admin = teams.admin
        await admin.put("text", "no number")
        await admin.publish_batch([["shop.orders", key, b""] for key in ("bad", "a", "b") * 5])
        await admin.call("shop.pack", b"", key="a")
        await teams.cluster.sleep(2)
        total = await admin.get("total")
        assert total is not None
        assert total.value == b"11"
        assert (await admin.hooks.info("shop.pack"))["lag"] == 5
        monkeypatch.setattr(checkpoint, "DEAD_LETTERS_MAX", 5)
        await teams.cluster.sleep(2)
        info = await admin.hooks.info("shop.pack")
        assert (info["lag"], info["dead_letters_held"], info["completed"]) == (0, 5, 11)

    simulated(hooks=[count])(scenario)()
