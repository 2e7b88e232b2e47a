"""A timer runs, or is reported: its state in each view, and the warnings of workers."""

from typing import Any

import pytest
import trio

from cluster.features.support.diagnosis import state_findings
from simulation.testing import Cluster, SimulatedCluster
from tests.harness.paths import ROOT
from tests.hooks.workers.teams import SHOP, Teams, simulated
from tremula import Effect, HookContext, cancel_timer, hook, publish_later, send
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.testing import FakeCluster

A = {"name": "shop.a", "pattern": "shop.a", "defined_in": "shop"}
B = {"name": "shop.b", "pattern": "shop.b", "defined_in": "shop"}
GROUP: dict[str, Any] = {"name": "shop.g", "functions": [["shop.a", "a"], ["shop.b", "b"]]}
PART = {"renamed_from": "shop.g"}


async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
    """Set a timer that fails, or cancel it."""
    key = delivery.event.key
    if delivery.event.payload == b"ring":
        return Failed("down", final=True)
    if delivery.event.payload == b"cancel":
        return Succeeded((cancel_timer("n", key=key),))
    return Succeeded((publish_later(delivery.topic, "ring", delay="10s", key=key, name="n"),))


async def reported(teams: Teams, handler: str) -> tuple[str | None, int]:
    """Return the state of the timer of "k", and the number of stuck ones. All views agree."""
    (timer,), _ = await teams.admin.timers(handler, key="k")
    (told,) = (await teams.admin.hooks.story("k"))["timers"]
    assert told["state"] == timer.state
    (row,) = await teams.admin.hooks.list(search=handler)
    levels = [each.level for each in state_findings([row]) if "cannot run" in each.detail]
    assert levels == (["warning"] if "stuck_timers" in row else [])
    return timer.state, row.get("stuck_timers", 0)


@pytest.mark.slow
@simulated()
async def test_the_state_follows_failures_redrives_and_seeks(teams: Teams) -> None:
    """A redrive that waits is not stuck. A publisher of its topic can cancel a fired timer."""
    await teams.start(await teams.token("shop", *SHOP), A, handle=handle)
    await teams.admin.call("shop.a", key="k")
    assert await reported(teams, "shop.a") == ("pending", 0)
    await teams.cluster.sleep(12)
    assert await reported(teams, "shop.a") == ("dead_letter", 1)
    await teams.admin.hooks.disable("shop.a")
    await teams.cluster.sleep(1)
    (timer,), _ = await teams.admin.timers("shop.a")
    group = teams.admin.group("hook.shop.a")
    await group.redrive([timer.revision or 0])
    assert await reported(teams, "shop.a") == ("suspended", 0)
    await group.seek("latest")
    assert await reported(teams, "shop.a") == ("missed", 1)
    await group.seek("earliest")
    assert await reported(teams, "shop.a") == ("suspended", 0)
    publisher = await teams.connect(await teams.token("web", "topics.publish:shop.a"))
    assert await publisher.cancel_delayed(timer.id)


REMOVALS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "function": (GROUP, GROUP | {"functions": [["shop.a", "a"]]}),
    "narrower pattern": (A | {"pattern": "shop.*"}, A),
    "left behind in a split": (GROUP, A | PART),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", REMOVALS)
def test_a_deploy_reports_the_timers_that_lose_their_function(change: str) -> None:
    """It does not count the others, and a rollback ends the report."""
    old, new = REMOVALS[change]

    @simulated()
    async def scenario(teams: Teams) -> None:
        token = await teams.token("shop", *SHOP)
        worker = await teams.start(token, old, handle=handle)
        await teams.admin.call(old["name"], topic="shop.a", key="other")
        await teams.admin.call(old["name"], topic="shop.b", key="k")
        for code, state, stuck in ((new, "no_function", 1), (old, "pending", 0)):
            await teams.drain(worker)
            worker = await teams.start(token, code, handle=handle)
            await teams.cluster.sleep(3)
            assert await reported(teams, old["name"]) == (state, stuck)
            assert ["function of 1 timer:" in each for each in worker.warnings] == [True] * stuck

    scenario()


@pytest.mark.slow
@simulated()
async def test_a_worker_reports_a_hook_that_its_module_has_lost(teams: Teams) -> None:
    """It waits until the older worker is gone. A complete split is no reason for a warning."""
    token = await teams.token("shop", *SHOP)
    first = await teams.start(token, GROUP | {"defined_in": "shop"}, handle=handle)
    await teams.admin.call("shop.g", topic="shop.b", key="k")
    await teams.drain(first)
    split = await teams.start(token, A | PART, B | PART)
    smaller = await teams.start(token, A | PART)
    await teams.cluster.sleep(2)
    assert split.warnings == smaller.warnings == []
    await teams.drain(split)
    (warning,) = await teams.eventually(lambda: smaller.warnings)
    assert warning.startswith("shop.b: its timers wait")
    assert await reported(teams, "shop.b") == ("suspended", 0)


@pytest.mark.slow
@simulated()
async def test_cancelling_the_timer_of_another_handler_is_reported(teams: Teams) -> None:
    """It succeeds. A worker that may not list that timer learns nothing."""
    worker = await teams.start(await teams.token("shop", *SHOP), A, B, handle=handle)
    token = await teams.token("mail", "handlers.manage:mail", "topics.read:mail")
    outsider = await teams.start(token, {"name": "mail", "pattern": "mail"}, handle=handle)
    for name in ("shop.a", "shop.b"):
        await teams.admin.call(name, key="k")
    for key, warnings in (("k", 0), ("unknown", 0), ("k", 1), ("k", 1)):
        await teams.admin.call("shop.b", "cancel", key=key)
        await teams.admin.call("mail", "cancel", key=key)
        assert len(worker.warnings) == warnings
    assert 'belongs to the handler "shop.a"' in worker.warnings[0]
    assert outsider.warnings == []
    assert await reported(teams, "shop.a") == ("pending", 0)


def test_the_fake_reports_the_same(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """A timer is still a tuple of six."""

    @hook("a")
    def sets(context: HookContext) -> Effect:
        return publish_later("a", b"", delay="1h", key="k", name="n")

    @hook("b")
    def cancels(context: HookContext) -> Effect:
        return cancel_timer("n", key="k")

    for topic in "abb":
        fake_cluster.client.publish(topic, b"")
        fake_cluster.run_hooks(sets, cancels)
    assert caplog.text.count('belongs to the handler "sets"') == 1
    (timer,), _ = fake_cluster.client.timers("sets")
    assert (timer.state, len(timer)) == ("pending", 6)


@pytest.mark.slow
def test_the_repeating_timer_of_the_guide_survives_an_outage() -> None:
    """Its service is down for a minute, and the timer is listed as fired meanwhile."""
    down_until = 0.0

    def mail() -> None:
        if trio.current_time() < down_until:
            raise OSError("down")

    page = (ROOT / "docs/guides/timers.md").read_text()
    block = page.split("```python")[2].partition("```")[0]
    source = block.replace("...", "mail()").replace('"1d"', '"5s"')
    guide: dict[str, Any] = {**globals(), "send": send, "mail": mail}
    exec(source, guide)

    async def scenario(cluster: Cluster) -> None:
        nonlocal down_until
        async with cluster.client() as client:
            await client.call("remind", key="bob")
            down_until = trio.current_time() + 60
            await cluster.sleep(59)
            assert [each.state for each in (await client.timers("remind")).timers] == ["fired"]
            assert await client.get("reminders/bob", int) == 1
            await cluster.sleep(30)
            assert (await client.get("reminders/bob", int) or 0) >= 3

    SimulatedCluster(1).run(scenario, hooks=[guide["remind"]], nodes=1)
