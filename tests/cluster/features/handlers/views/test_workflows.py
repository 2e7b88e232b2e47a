"""Workflows and signals on the map."""

import pytest

from tests.hooks.workers import teams as workers
from tests.hooks.workers.teams import Teams
from tremula import (
    Effect,
    HookContext,
    HookGroup,
    Rejected,
    Run,
    TrioClient,
    put,
    signal_workflow,
    start_workflow,
    workflow,
)
from tremula.limits.events import MAP_OUTPUTS_MAX

orders = HookGroup("orders")


@workflow("q")
async def fulfil(run: Run) -> None:
    await run.wait_for_signal("paid")
    await run.step("ship", put, "parcels/1", b"")
    await run.wait_for_signal("delivered")


@orders.hook("placed")
async def place(context: HookContext) -> Effect:
    return start_workflow(fulfil, id="1")


@orders.hook("paid")
async def pay(context: HookContext) -> Effect:
    return signal_workflow(fulfil, "1", "paid")


async def names(client: TrioClient, kind: str) -> list[str]:
    found = await client.hooks.map(workflows=True)
    return [each["name"] for each in found["nodes"] if each["kind"] == kind]


async def edges(client: TrioClient, *, workflows: bool) -> set[str]:
    found = await client.hooks.map(workflows=workflows)
    return {"{source} {kind} {target} {count}".format(**each) for each in found["edges"]}


@pytest.mark.slow
@workers.simulated(hooks=[orders, fulfil])
async def test_a_workflow_has_its_starts_signals_and_writes(teams: Teams) -> None:
    """They are drawn only on request. The names of signals are limited, and need a grant."""
    admin = teams.admin
    await admin.call(place)
    await admin.call(pay)
    with pytest.raises(Rejected):
        await admin.batch([signal_workflow(fulfil, run, "rolled_back") for run in ("1", "none")])
    await teams.cluster.sleep(1)
    assert await edges(admin, workflows=False) == {
        "topic:placed call hook:orders/place 1",
        "hook:orders/place submit queue:q 1",
        "queue:q job hook:fulfil 1",
        "topic:paid call hook:orders/pay 1",
        "queue:q write keys:parcels/ 1",
    }
    assert await edges(admin, workflows=True) == {
        "topic:placed call hook:orders/place 1",
        "hook:orders/place start workflow:q/fulfil 1",
        "queue:q job workflow:q/fulfil 1",
        "topic:paid call hook:orders/pay 1",
        "hook:orders/pay signal signal:q/fulfil/paid 1",
        "signal:q/fulfil/paid signal workflow:q/fulfil 1",
        "workflow:q/fulfil write keys:parcels/ 1",
    }
    assert "parcels/" in (await admin.hooks.map("fulfil", workflows=True))["mermaid"]
    await admin.batch([signal_workflow(fulfil, "1", f"item.{number}") for number in range(20)])
    assert len(await names(admin, "signal")) == MAP_OUTPUTS_MAX + 1
    observer = await teams.connect(await teams.token("observer", "observe"))
    assert await names(observer, "signal") == ["any signal"]
    await admin.request("erasure.start", [None, await admin.publish("secret", b"x")])
    await teams.cluster.sleep(1)
    assert await names(admin, "signal") == []
    team = await teams.connect(await teams.token("team", "handlers.manage:other"))
    assert "fulfil" not in repr(await team.hooks.map(workflows=True))
