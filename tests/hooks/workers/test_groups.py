"""Groups of hooks in workers with narrow tokens."""

from typing import Any

import pytest

from tests.hooks.workers.teams import SHOP, Teams, simulated
from tremula import CallFailed, Effect, publish_later
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.values.units import as_duration

PACK = {"name": "shop.pack", "pattern": "shop.orders"}
REFUND = {"name": "shop.refund", "pattern": "shop.refunds"}
GROUP: dict[str, Any] = {
    "name": "shop.all",
    "functions": [["shop.orders", "pack"], ["shop.refunds", "refund"]],
}


@pytest.mark.slow
@simulated()
async def test_a_group_needs_a_grant_for_each_pattern_and_former_hook(teams: Teams) -> None:
    """With those, its owner can see which function gets an event."""
    wide = GROUP | {"functions": [["shop.orders", "pack"], ["staff.paid", "pay"]]}
    token = await teams.token("shop", *SHOP)
    for refused in (wide, GROUP | {"renamed_from": ["shop.pack", "payroll"]}):
        assert (await teams.start(token, refused)).reasons == {"shop.all": "forbidden"}
    token = await teams.token("both", *SHOP, "topics.read:staff.paid")
    worker = await teams.start(token, wide)
    revision = await teams.order(topic="staff.paid")
    assert await teams.outcome(revision, "shop.all") == "done"
    hooks = (await teams.connect(token)).hooks
    (row,) = (await hooks.explain(revision))["handlers"]
    assert row["function"] == row["attempts"][0]["function"] == "pay"
    await teams.admin.request("replay.start", ["hook.shop.all", revision, revision])
    await teams.eventually(lambda: worker.revisions == [revision, revision])
    await teams.drain(worker)
    for topic in ("shop.orders", "staff.paid", "staff.hired"):
        await teams.order(topic=topic)
    await teams.cluster.sleep(5)
    info = await hooks.info("shop.all")
    assert (info["pattern"], info["lag"]) == ("shop.orders, staff.paid", 2)
    assert [each["function"] for each in info["functions"]] == ["pack", "pay"]


SMALLER = GROUP | {"functions": GROUP["functions"][:1]}
UNLISTED = GROUP | {"functions": [[each["pattern"], each["name"]] for each in (PACK, REFUND)]}
PART = {"renamed_from": "shop.all"}
VERSIONS: dict[str, tuple[list[Any], list[Any]]] = {
    "merge": ([PACK, REFUND], [GROUP | {"renamed_from": ["shop.pack", "shop.refund"]}]),
    "merge unlisted": ([PACK, REFUND], [UNLISTED]),
    "merge half listed": ([PACK, REFUND], [UNLISTED | {"renamed_from": "shop.pack"}]),
    "absorb": ([SMALLER, REFUND], [GROUP | {"renamed_from": "shop.refund"}]),
    "absorb unlisted": ([SMALLER, REFUND], [UNLISTED]),
    "split": ([UNLISTED], [PACK | PART, REFUND | PART]),
    "split off a group": ([GROUP], [SMALLER | PART | {"name": "shop.half"}, REFUND | PART]),
}
TOPICS = ("shop.orders", "shop.refunds")


@pytest.mark.slow
@pytest.mark.parametrize("change", VERSIONS)
def test_deploys_and_rollbacks_handle_each_event_once(change: str) -> None:
    """Switch between two versions, first after a stop and then beside the previous worker."""
    old, new = VERSIONS[change]

    @simulated()
    async def scenario(teams: Teams) -> None:
        token = await teams.token("shop", *SHOP)
        workers = [await teams.start(token, *old)]
        published = []
        for number, code in enumerate([new, old, new, old[::-1], new, old]):
            if number < 4:
                await teams.drain(workers[-1])
            published += [await teams.order(topic=topic) for topic in TOPICS]
            workers.append(await teams.start(token, *code))
            if number >= 4:
                await teams.drain(workers[-2])
            published += [await teams.order(topic=topic) for topic in TOPICS]
            await teams.cluster.sleep(3)
            handled = sorted(each for worker in workers for each in worker.revisions)
            assert handled == published, number

    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["merge unlisted", "absorb", "split", "split off a group"])
def test_waiting_calls_and_timers_follow_their_topic(change: str) -> None:
    """No other handler fails them."""
    old, new = VERSIONS[change]

    async def set_timer(request: AttemptRequest, delivery: Delivery) -> Outcome:
        timer = publish_later(delivery.topic, b"", delay="3s", key="k", name="idle")
        return Succeeded((timer,)) if delivery.is_call else DONE

    @simulated()
    async def scenario(teams: Teams) -> None:
        async def call(code: list[Any]) -> None:
            await teams.admin.call(code[-1]["name"], topic="shop.refunds", key="k", timeout="30s")

        token = await teams.token("shop", *SHOP)
        worker = await teams.start(token, *old, handle=set_timer)
        await call(old)
        for before, code in ((old, new), (new, old), (old, new)):
            await teams.drain(worker)
            await teams.cluster.sleep(4)
            teams.start_soon(call, before)
            await teams.cluster.sleep(0.5)
            worker = await teams.start(token, *code, handle=set_timer)
            await teams.cluster.sleep(0.5)
            assert len(worker.revisions) == 2
            assert len((await teams.admin.timers(code[-1]["name"])).timers) == 1
            for each in code:
                assert await teams.admin.group(f"hook.{each['name']}").dead_letters() == []

    scenario()


RENAME = [PACK, REFUND], [PACK, REFUND | {"name": "shop.repay", "renamed_from": "shop.refund"}]


@pytest.mark.slow
@pytest.mark.parametrize("versions", [VERSIONS["merge"], VERSIONS["absorb"], RENAME])
def test_no_timer_is_lost_in_a_rolling_deploy(versions: tuple[list[Any], list[Any]]) -> None:
    """They go to the new handler from its deploy on, so the old one must not read past that."""
    old, new = versions
    timers = [
        publish_later("shop.refunds", b"", delay=as_duration(20 * n), key="k", name=str(n))
        for n in range(40)
    ]

    async def set_timers(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded(tuple(timers)) if delivery.is_call else DONE

    @simulated()
    async def scenario(teams: Teams) -> None:
        token = await teams.token("shop", *SHOP)
        workers = [await teams.start(token, *old, handle=set_timers)]
        for before, code in ((old, new), (new, old)):
            await teams.admin.call(before[-1]["name"], topic="shop.refunds", key="k")
            workers.append(await teams.start(token, *code, handle=set_timers))
            await teams.drain(workers[-2])
            await teams.cluster.sleep(3)
            assert (await teams.admin.timers(code[-1]["name"])).timers == []
        assert sum(len(each.revisions) for each in workers) == 2 * (1 + len(timers))

    scenario()


@pytest.mark.slow
@simulated()
async def test_a_group_leaves_the_hooks_of_other_owners_and_modules_alone(teams: Teams) -> None:
    """They only share their names and patterns with its functions."""
    token = await teams.token("shop", *SHOP)
    workers = [
        await teams.start(await teams.token("other", *SHOP), PACK),
        await teams.start(token, REFUND | {"defined_in": "mail"}),
        await teams.start(token, UNLISTED | {"defined_in": "shop"}),
    ]
    order, refund = [await teams.order(topic=topic) for topic in TOPICS]
    await teams.cluster.sleep(3)
    assert [each.revisions for each in workers] == [[order], [refund], [order, refund]]


@simulated()
async def test_failed_calls_say_why_and_count_as_no_dead_letters(teams: Teams) -> None:
    """The node refuses the effects of the first, and the second fails in the worker."""
    outcomes: dict[str | None, Outcome] = {
        "cannot be an effect": Succeeded((Effect("hook.forget", ("shop.pack",)),)),
        "out of boxes": Failed("out of boxes", final=True),
    }

    async def fail(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return outcomes[delivery.event.key]

    await teams.start(await teams.token("shop", *SHOP), PACK, handle=fail)
    for error in outcomes:
        with pytest.raises(CallFailed, match=error):
            await teams.admin.call("shop.pack", key=error)
    await teams.cluster.sleep(1)
    metrics = (await teams.admin.hooks.info("shop.pack"))["node_metrics"]
    assert (metrics["dead_letters"], metrics["skipped"]) == (0, 2)
