"""A handler moves between the nodes and workers, and keeps its position."""

from dataclasses import replace

import pytest

from hooks.configuration.handlers import parse_handler
from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import HookContext, hook


@hook("unused", name="function")
async def function(context: HookContext) -> None:
    pass


async def reload_node(teams: Teams, *, with_handler: bool) -> None:
    hooks = teams.cluster._run.machines["a"].node.hooks
    handler, _ = parse_handler({**PACK, "type": "in_process", "handler_id": "function"})
    assert handler is not None
    await hooks.replace(replace(hooks.runtime.config, handlers=(handler,) if with_handler else ()))


@pytest.mark.slow
@simulated(hooks=[function])
async def test_a_granted_name_moves_to_the_nodes_only_when_it_is_released(teams: Teams) -> None:
    """Until then the node reports the conflict, and its reload does not disturb the worker."""
    hooks, token = teams.admin.hooks, await teams.token("shop", *SHOP)
    worker = await teams.start(token, PACK)
    await reload_node(teams, with_handler=True)
    assert await teams.outcome(first := await teams.order()) == "done"
    assert worker.revisions == [first]
    assert "workers own this name" in repr(await hooks.settings())
    await teams.drain(worker)
    second = await teams.order()
    await hooks.release("shop.pack")
    assert await teams.outcome(second) == "done"
    assert "owner" not in await hooks.info("shop.pack")
    await reload_node(teams, with_handler=False)
    third = await teams.order()
    worker = await teams.start(token, PACK)
    assert await teams.outcome(third) == "done"
    assert worker.revisions == [third]


@simulated(hooks=[function])
async def test_the_nodes_take_their_hook_from_a_worker_that_started_first(teams: Teams) -> None:
    """A worker for jobs may import the same module as the nodes."""
    token = await teams.token("wide", "admin")
    worker = await teams.start(token, PACK)
    await reload_node(teams, with_handler=True)
    await teams.eventually(lambda: worker.standby.get("shop.pack"))
    assert await teams.outcome(await teams.order()) == "done"
    assert worker.revisions == []
    refused = await teams.start(token, {**PACK, "name": "function"})
    assert refused.reasons == {"function": "on_nodes"}


@hook("shop.orders", after="worker:shop.pack")
async def ship(context: HookContext) -> None:
    pass


@pytest.mark.slow
@simulated(hooks=[ship])
async def test_a_handler_on_the_nodes_waits_for_a_worker(teams: Teams) -> None:
    """It waits before the hook's first deploy, and while the hook has no worker."""
    token = await teams.token("shop", *SHOP)
    for _ in range(2):
        revision = await teams.order()
        await teams.cluster.sleep(1)
        assert '"shop.pack" is not done' in repr(await teams.admin.hooks.explain(revision))
        worker = await teams.start(token, PACK)
        assert await teams.outcome(revision, "ship") == "done"
        await teams.drain(worker)
