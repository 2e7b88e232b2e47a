"""Groups of hooks in workers with narrow tokens."""

from typing import Any

from tests.hooks.workers.teams import SHOP, Teams, simulated

PACK = {"name": "shop.pack", "pattern": "shop.orders"}
REFUND = {"name": "shop.refund", "pattern": "shop.refunds"}
GROUP: dict[str, Any] = {
    "name": "shop.all",
    "functions": [["shop.orders", "pack"], ["shop.refunds", "refund"]],
}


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


async def deploy_and_roll_back(teams: Teams, old: list[Any], new: dict[str, Any]) -> None:
    """Switch between two versions, first after a stop and then beside the previous worker."""
    token = await teams.token("shop", *SHOP)
    workers = [await teams.start(token, *old)]
    published = []
    for number, code in enumerate([[new], old, [new], old[::-1], [new], old]):
        if number < 4:
            await teams.drain(workers[-1])
        published += [await teams.order(), await teams.order(topic="shop.refunds")]
        workers.append(await teams.start(token, *code))
        if number >= 4:
            await teams.drain(workers[-2])
        published += [await teams.order(), await teams.order(topic="shop.refunds")]
        await teams.cluster.sleep(3)
        assert sorted(each for worker in workers for each in worker.revisions) == published, number


@simulated()
async def test_workers_merge_their_hooks_and_roll_back(teams: Teams) -> None:
    """Each event runs once."""
    merged = GROUP | {"renamed_from": ["shop.pack", "shop.refund"]}
    await deploy_and_roll_back(teams, [PACK, REFUND], merged)


@simulated()
async def test_a_hook_joins_a_group_and_leaves_it_in_a_rollback(teams: Teams) -> None:
    """Each event runs once."""
    smaller = GROUP | {"functions": GROUP["functions"][:1]}
    await deploy_and_roll_back(teams, [smaller, REFUND], GROUP | {"renamed_from": "shop.refund"})
