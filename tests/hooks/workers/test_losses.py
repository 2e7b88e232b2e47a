"""Only an event that keeps killing its workers fails for it."""

from typing import Any

import pytest
import trio

from tests.hooks.workers.teams import PACK, SHOP, Teams, hang, simulated
from tremula.errors import Timeout
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Outcome, Postponed
from tremula.runtime.runner.protocol import AttemptRequest

pytestmark = pytest.mark.slow

ONCE = PACK | {"max_attempts": 1, "start": "earliest"}


async def lose_worker(teams: Teams, token: str, hook: Any = ONCE, *, drains: bool = False) -> int:
    """Kill a worker during an attempt, and return the number of that."""
    worker = await teams.start(token, hook, handle=hang)
    await teams.eventually(lambda: worker.requests)
    if drains:
        worker.drain()
    await teams.cluster.sleep(1)
    worker.disconnect()
    return worker.requests[0].attempt


@simulated(nodes=3)
async def test_the_cause_is_found_across_nodes_hooks_and_batches(teams: Teams) -> None:
    """Its neighbours are slower, so they run at each loss that they can share."""
    token = await teams.token("shop", *SHOP)
    hooks = ONCE | {"batch_max": 4, "partitions": 1}, ONCE | {"name": "shop.ship"}
    revisions = [await teams.order(key) for key in "abcb"]
    poison = revisions[1]
    attempts: list[int] = []

    async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
        await trio.sleep(1)  # sleep: a slow handler, on the simulator's clock
        batch = [Delivery.from_wire(each).revision for each in request.deliveries]
        if request.handler == "shop.pack" and poison in batch:
            attempts.append(request.attempt)
            worker.fall_silent()
        await trio.sleep(1)  # sleep: the same
        return DONE

    for node in "abcab":
        worker = await teams.start(token, *hooks, handle=handle, node=node)
        await teams.eventually(lambda: worker.has_ended, within_s=60)  # noqa: B023
        assert isinstance(worker.error, Timeout)
    await teams.start(token, *hooks, handle=handle, node="c")
    for revision in revisions:
        assert await teams.outcome(revision, "shop.ship") == "done"
        assert (await teams.outcome(revision) == "done") == (revision != poison)
    assert attempts == [1, 1, 1, 2, 3]


@simulated()
async def test_kills_during_deploys_do_not_count(teams: Teams) -> None:
    """The platform's SIGKILL follows its SIGTERM."""
    token = await teams.token("shop", *SHOP)
    await teams.order()
    assert [await lose_worker(teams, token, drains=True) for _ in range(6)] == [1] * 6


@simulated()
async def test_an_outcome_restarts_the_count(teams: Teams) -> None:
    """An event that snoozes for weeks may see many kills."""
    token = await teams.token("shop", *SHOP)
    await teams.order()
    assert [await lose_worker(teams, token) for _ in range(4)] == [1, 1, 1, 2]

    async def snooze_once(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Postponed() if len(worker.requests) == 1 else await hang(request, delivery)

    worker = await teams.start(token, ONCE, handle=snooze_once)
    await teams.eventually(lambda: len(worker.requests) == 2)
    worker.disconnect()
    assert await lose_worker(teams, token) == 1


@simulated()
async def test_a_blocking_hook_keeps_the_event(teams: Teams) -> None:
    """Corrected code gets it."""
    token = await teams.token("shop", *SHOP)
    hook = ONCE | {"on_failure": "block"}
    revision = await teams.order()
    assert [await lose_worker(teams, token, hook) for _ in range(5)] == [1, 1, 1, 2, 3]
    await teams.start(token, hook)
    await teams.cluster.sleep(30)
    await teams.admin.hooks.retry("shop.pack")
    assert await teams.outcome(revision) == "done"


@simulated()
async def test_by_default_it_holds_its_key_until_a_deploy_or_an_operator(teams: Teams) -> None:
    """The restart of a killed worker is no deploy. Other keys continue."""
    token, hook = await teams.token("shop", *SHOP), PACK | {"start": "earliest"}
    poison = await teams.order("a")
    for _ in range(5):
        await lose_worker(teams, token, hook)
    for ends_wait in ("an operator", "a deploy"):
        worker = await teams.start(token, hook, handle=hang)
        await teams.cluster.sleep(30)
        assert not worker.requests
        row = await teams.admin.hooks.info("shop.pack")
        assert [each["reason"] for each in row["stuck"]] == ["failing"]
        if ends_wait == "an operator":
            await teams.admin.hooks.retry("shop.pack")
            await teams.eventually(lambda: worker.requests)  # noqa: B023
            worker.disconnect()
        else:
            worker.drain()
            await teams.eventually(lambda: worker.has_ended)  # noqa: B023
    await teams.start(token, hook)
    assert await teams.outcome(poison) == "done"
