"""Effects that exceed a worker's quota hold only their own key."""

import pytest
import trio

from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import CallExpired, CallFailed
from tremula.effects import put
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

pytestmark = pytest.mark.slow


async def store(request: AttemptRequest, delivery: Delivery) -> Outcome:
    if delivery.order_key == "bad":
        return Failed("x" * 3_000, final=True)
    size = 5_000 if delivery.order_key == "large" else 1
    return Succeeded((put(f"shop/{delivery.order_key}", b""), put("shop/data", bytes(size))))


@simulated(nodes=2)
async def test_other_keys_commit_and_the_held_one_runs_once(teams: Teams) -> None:
    """Nothing of the held effects is written or charged."""
    created = await teams.admin.tokens.create("shop", SHOP, quota_bytes=2_500)
    worker = await teams.start(created["token"], PACK | {"partitions": 1}, handle=store)
    sent = [await teams.order(key) for key in ("large", "large", "small")]
    assert await teams.outcome(sent[2]) == "done"
    (before,) = await teams.admin.hooks.metrics("shop.pack")
    await teams.cluster.sleep(16)
    for node in teams.cluster.names:
        (row,) = await (await teams.connect(created["token"], node)).hooks.list()
        (wait,) = row["long_waits"]
        assert (wait["reason"], wait["keys"], wait["revision"]) == ("quota", 1, sent[0])
    (after,) = await teams.admin.hooks.metrics("shop.pack")
    assert after["local"]["checkpoints"] == before["local"]["checkpoints"]
    assert await teams.admin.get("shop/large") is None
    await teams.admin.tokens.change("shop", quota_bytes=20_000)
    assert await teams.outcome(sent[1]) == "done"
    assert sorted(worker.revisions) == sent


@simulated()
async def test_a_held_call_expires_and_a_failure_reaches_its_caller(teams: Teams) -> None:
    """The expired call frees its key."""
    created = await teams.admin.tokens.create("shop", SHOP, quota_bytes=2_500)
    await teams.start(created["token"], PACK, handle=store)
    with pytest.raises(CallExpired):
        await teams.admin.call("shop.pack", b"", key="large", timeout="2s")
    with pytest.raises(CallFailed):
        await teams.admin.call("shop.pack", b"", key="bad", timeout="2s")
    await teams.admin.call("shop.pack", b"", key="small", timeout="2s")
    await teams.cluster.sleep(2)
    assert (await teams.admin.hooks.info("shop.pack"))["lag"] == 0


@simulated()
async def test_a_failed_change_behind_a_hold_stops_no_other_key(teams: Teams) -> None:
    """The failure is lost with its worker, so the next one gets the changes that it had dropped."""
    outcomes = iter([Succeeded((put("shop/data", bytes(5_000)),)), Failed("down", final=True)])

    async def handle(request: AttemptRequest, delivery: Delivery) -> Outcome:
        await trio.lowlevel.checkpoint()
        return next(outcomes) if delivery.order_key == "shop/n/held" else DONE

    admin, on_keys = teams.admin, {"name": "shop.copy", "keys": "shop/n/", "partitions": 1}
    created = await admin.tokens.create("shop", SHOP, quota_bytes=2_500)
    worker = await teams.start(created["token"], on_keys, handle=handle)
    await teams.cluster.sleep(2)
    await admin.batch([put("shop/n/held", value) for value in "123"])
    await teams.cluster.sleep(1)
    await admin.put("shop/n/held", "4")
    for _ in range(12):  # more than `completed_ahead_max`
        await admin.batch([put("shop/n/healthy", str(value)) for value in range(100)])
        await teams.cluster.sleep(0.5)
    await teams.eventually(lambda: len(worker.revisions) == 1_202)
    await teams.drain(worker)
    successor = await teams.start(created["token"], on_keys)
    await teams.cluster.sleep(3)
    assert len(successor.revisions) == 4
