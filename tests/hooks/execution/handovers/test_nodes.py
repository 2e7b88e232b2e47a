"""A node that is lost or suspected holds only the keys that it may have started."""

from collections import Counter
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

from hooks.configuration.handlers import parse_handler
from tests.hooks.workers.teams import Teams, simulated
from tremula import GiveUp, HookContext, hook, publish, publish_later

KEYS = [f"k{number}" for number in range(12)]


async def call_new_keys(teams: Teams) -> None:
    with trio.fail_after(0.5):
        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(partial(teams.admin.call, "h", 0, key=f"new-{key}"))


def follower(teams: Teams) -> str:
    """Return a node that neither leads nor serves the test's client."""
    used = teams.cluster.leader, teams.admin.dispatcher.connector.endpoint[0]
    return next(name for name in teams.cluster.names if name not in used)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, pytest.param(True, marks=pytest.mark.full)])
def test_other_keys_continue_after_a_crash(overlap: bool) -> None:
    """The keys that were running wait for the lease, unless they may overlap."""
    runs: Counter[str | None] = Counter()

    @hook("work", name="h", overlap=overlap, concurrency=32, loop="trio")
    async def work(context: HookContext, seconds: float) -> None:
        runs[context.key] += 1
        await trio.sleep(seconds)

    async def scenario(teams: Teams) -> None:
        for key in KEYS:
            await teams.admin.publish("work", 2, key=key)
        await teams.eventually(lambda: len(runs) == len(KEYS))
        teams.cluster.crash(follower(teams))
        await trio.sleep(0.5)
        await call_new_keys(teams)
        assert max(runs.values()) == 1 + overlap
        await teams.eventually(lambda: max(runs.values()) == 2)

    simulated(nodes=3, hooks=[work])(scenario)()


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [["ab", "c"], pytest.param(["abc"], marks=pytest.mark.full)])
def test_restarted_nodes_do_not_wait_for_each_other(rounds: list[str]) -> None:
    """Each leaves its hooks to the others, but not if all of their members have failed too."""

    @hook("work", name="h")
    async def work(context: HookContext) -> None:
        pass

    async def scenario(teams: Teams) -> None:
        await call_new_keys(teams)
        for names in rounds:
            teams.cluster.crash(*names)
            teams.cluster.restart(*names)
            await trio.sleep(2.5)
        await teams.admin.put("connected", "")
        await call_new_keys(teams)

    simulated(nodes=3, hooks=[work])(scenario)()


@pytest.mark.slow
def test_a_paused_node_keeps_the_order_of_timers_redrives_and_after() -> None:
    """Each key's event runs once, and all that was queued behind it follows."""
    seen: list[tuple[str | None, str]] = []

    @hook("work", name="h", timeout="30s", concurrency=32, loop="trio")
    async def work(context: HookContext, step: Any) -> Any:
        if step == "fails" and not context.delivery.redrives:
            raise GiveUp("not yet")
        await trio.sleep(4 if step == "long" else 0)
        seen.append((context.key, step))
        if step == "sets":
            return publish_later(
                "work",
                b'"timer"',
                key=context.key,
                delay="2s",
                name="t",
                content_type="application/json",
            )
        return publish("done", b"")

    @hook("work", name="second", after="h", filter='json == "long"')
    async def second(context: HookContext) -> None:
        assert (context.key, "long") in seen

    async def scenario(teams: Teams) -> None:
        for step in ("fails", "sets", "long"):
            for key in KEYS:
                await teams.admin.publish(
                    "work", f'"{step}"'.encode(), key=key, content_type="application/json"
                )
        await trio.sleep(0.3)
        teams.cluster.freeze(follower(teams), 3)
        await teams.admin.request(
            "dlq.redrive", ["hook.h", [*teams.cluster.dead_letters("h")], True]
        )
        await trio.sleep(2)
        await call_new_keys(teams)
        await teams.cluster.settle()
        for key in KEYS:
            assert [step for name, step in seen if name == key] == [
                "sets",
                "long",
                "fails",
                "timer",
            ]
        assert len(teams.cluster.attempts("second")) == len(KEYS)

    simulated(nodes=3, hooks=[work, second])(scenario)()


@pytest.mark.parametrize("option", [{"batch_max": 2}, {"partitions": 1}, {"scope": "node"}])
def test_overlap_is_refused_where_it_would_have_no_effect(option: dict[str, object]) -> None:
    """All keys of such a handler wait for the lease."""
    table = {"name": "h", "pattern": "t", "type": "in_process", "handler_id": "h", "overlap": True}
    assert not parse_handler(table)[1]
    assert "overlap" in str(parse_handler(table | option)[1])


@pytest.mark.full
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize(("overlap", "bound_s"), [(False, 12), (True, 4)])
def test_the_waits_after_a_node_is_unplugged(leads: bool, overlap: bool, bound_s: float) -> None:
    """These are the times in the manual."""
    starts: dict[str | None, float] = {}

    @hook("work", name="h", overlap=overlap, concurrency=32, loop="trio")
    async def work(context: HookContext, seconds: float) -> None:
        starts[context.key] = trio.current_time()
        await trio.sleep(seconds)

    async def scenario(teams: Teams) -> None:
        cluster, token = teams.cluster, await teams.token("caller", "admin")
        lost, other, _ = sorted(cluster.names, key=lambda name: (name == cluster.leader) != leads)
        async with cluster._run.open_client(
            200, Random(1), first=other, token=token
        ) as teams.admin:
            sent = [await teams.admin.publish("work", 2, key=key) for key in KEYS]
            await teams.eventually(lambda: len(starts) == len(KEYS))
            cluster.power_loss(lost)
            failed = trio.current_time()
            await trio.sleep(2.5)
            await call_new_keys(teams)
            for revision in sent:
                assert await teams.outcome(revision, "h") == "done"
        assert failed < max(starts[key] for key in KEYS) < failed + bound_s

    simulated(nodes=3, hooks=[work])(scenario)()
