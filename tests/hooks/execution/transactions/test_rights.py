"""Grants, veto rules and quotas apply to transactions and to hooks on keys."""

from typing import Any

import pytest

from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import HookContext, hook
from tremula.effects import Effect, increment, put
from tremula.errors import Forbidden, Rejected
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.values.read_sets import CHECK, Range

pytestmark = pytest.mark.slow
MIRROR = {"name": "shop.mirror", "keys": "shop/"}
KB = bytes(1_000)


@hook(keys="shop/")
async def on_nodes(context: HookContext) -> None:
    pass


def reads(key: str, value: bytes | None = None) -> Effect:
    return Effect(CHECK, ([[key, value]], 1_000))


async def used_kb(teams: Teams, name: str) -> int:
    (row,) = (each for each in await teams.admin.tokens.list() if each["name"] == name)
    return int(row["used_bytes"]) // 1_000


async def limited(teams: Teams, name: str, quota_bytes: int) -> str:
    return str((await teams.admin.tokens.create(name, SHOP, quota_bytes=quota_bytes))["token"])


@simulated(hooks=[on_nodes])
async def test_a_writer_does_not_pay_for_a_hook_on_the_nodes(teams: Teams) -> None:
    """The event of each change has both values."""
    await teams.cluster.settle()
    writer = await teams.connect(await limited(teams, "writer", 6_000))
    for _ in range(3):
        await writer.put("shop/1", KB)
    assert await used_kb(teams, "writer") == 3


@simulated()
async def test_an_owner_with_a_quota_pays_instead_and_for_each_pass(teams: Teams) -> None:
    """So it cannot use up the writer's quota, or fill the disks by going through the keys again."""
    writer = await teams.connect(await limited(teams, "writer", 100_000))
    await teams.admin.put("shop/1", KB)
    worker = await teams.start(await limited(teams, "owner", 3_000), MIRROR)
    await teams.eventually(lambda: worker.revisions)
    assert await used_kb(teams, "owner") == 1
    assert await teams.outcome(await writer.put("shop/1", KB), "shop.mirror") == "done"
    assert [await used_kb(teams, name) for name in ("owner", "writer")] == [3, 1]
    await teams.admin.hooks.resync("shop.mirror")
    await teams.cluster.sleep(2)
    assert len(worker.revisions) == 2
    await teams.admin.tokens.change("owner", quota_bytes=0)
    await teams.eventually(lambda: len(worker.revisions) == 3, within_s=60)


@simulated()
async def test_a_conflict_is_not_charged(teams: Teams) -> None:
    """The quota pays for the run that commits."""
    runs = [reads("shop/1", b"stale"), reads("shop/1", b"stale"), reads("shop/1")]

    async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded((runs.pop(0), put("shop/2", KB)))

    await teams.start(await limited(teams, "shop", 100_000), PACK, handle=handle)
    assert await teams.outcome(await teams.order()) == "done"
    assert (runs, await used_kb(teams, "shop")) == ([], 1)


@simulated()
async def test_grants_and_veto_rules_see_each_read_and_write(teams: Teams) -> None:
    """A read set cannot test the value of a foreign key. A refused transaction writes nothing."""
    cases: dict[str, tuple[Any, ...]] = {
        "keys.read:vault": (reads("vault"), put("shop/1", "")),
        "keys.write:vault": (reads("shop/1"), put("shop/1", ""), increment("vault")),
        "frozen": (reads("shop/1"), put("shop/1", ""), increment("shop/frozen")),
    }

    async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded(cases[delivery.order_key])

    await teams.admin.vetoes.set("frozen", "false", keys="shop/frozen")
    token = await teams.token("shop", *SHOP)
    await teams.start(token, PACK, handle=handle)
    for reason in cases:
        outcome = await teams.outcome(await teams.order(reason))
        assert outcome.startswith("dead_letter")
        assert reason in outcome
    assert await teams.admin.get("shop/1") is None
    with pytest.raises(Forbidden):
        await (await teams.connect(token)).request(CHECK, [[["vault", None]]])


@simulated()
async def test_a_range_needs_a_grant_for_all_of_it(teams: Teams) -> None:
    """Whether it conflicts would reveal the other keys."""
    client = await teams.connect(await limited(teams, "reader", 100_000))
    await client.request(CHECK, [[["shop/", Range.of("shop0", {}, keys_only=True)]]])
    for end in ("shop1", ""):
        with pytest.raises(Forbidden):
            await client.request(CHECK, [[["shop/", Range.of(end, {}, keys_only=True)]]])
    with pytest.raises(Forbidden):
        await client.increment("shop/1", lease=7)


@simulated()
async def test_a_paused_step_is_not_charged(teams: Teams) -> None:
    """Its request succeeds, but its effects are not applied."""
    grants = "jobs.submit:q", "jobs.work:q", "keys.read:", "keys.write:own"
    client = await teams.connect(await teams.token("team", *grants))
    await teams.admin.tokens.change("team", quota_bytes=100_000)
    await client.submit("q", "run", b"")
    async with client.jobs("q") as jobs:
        run = await anext(jobs)
        unit = [run.id, [[CHECK, [[["read", b"stale"]], 1_000]], put("own", KB).to_wire()]]
        step = ["job.q", run.id, run.fencing_token, [unit], "step", False, 0]
        with pytest.raises(Rejected, match="another writer"):
            await client.request("workflow.step", step)
        assert (await client.request("workflow.step", step))[1] == "waiting"
    assert await used_kb(teams, "team") == 0
