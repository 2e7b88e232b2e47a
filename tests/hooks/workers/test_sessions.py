"""Workers share a handler's events, hand them over, and are fenced."""

import pytest
import trio

from tests.hooks.workers.teams import PACK, SHOP, Teams, hang, simulated
from tremula.effects import put
from tremula.errors import ConnectionLost, Overloaded, Stopping
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Outcome, Succeeded
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import AttemptRequest

VERSION_2 = {"version": 2, "pattern": "shop.*"}
WITHIN_GRACE_S = 4  # on the simulator's clock; `member_ttl` is 10 s


@pytest.mark.slow
@simulated(nodes=3)
async def test_workers_share_the_events_and_repeat_nothing_when_they_leave(teams: Teams) -> None:
    """One drains, and the node of another stops while a veto rule checks its last effects."""
    token = await teams.token("shop", *SHOP)
    await teams.admin.vetoes.set("any", "true", keys="shop/")
    is_stopping = trio.Event()

    async def store(request: AttemptRequest, delivery: Delivery) -> Outcome:
        await is_stopping.wait()
        # A node sends a worker with longer attempts to another node, and these do not reconnect.
        await trio.sleep(0.1)  # sleep: on the simulator's clock
        return Succeeded((put(f"shop/{delivery.revision}", b""),))

    workers = [await teams.start(token, PACK, handle=store, node=each) for each in "aab"]
    revisions = [await teams.order(str(number % 16)) for number in range(64)]
    await teams.eventually(lambda: all(each.revisions for each in workers))
    (row,) = await (await teams.connect(token, "c")).hooks.list()
    assert (row["owner"], len(row["workers"]), row["nodes"]) == ("token:shop", 3, ["a", "b"])
    teams.cluster.stop("b")
    is_stopping.set()
    await teams.drain(workers[0])
    assert {await teams.outcome(each) for each in revisions} == {"done"}
    assert sorted(each for worker in workers for each in worker.revisions) == revisions
    assert len(teams.cluster.events("hooks.kv.write_committed")) == len(revisions)
    assert isinstance(workers[2].error, Stopping)


@pytest.mark.slow
@simulated()
async def test_a_silent_worker_stops_before_its_successor_starts(teams: Teams) -> None:
    """The successor has a higher fencing token, although both use the same node."""
    token, steps = await teams.token("shop", *SHOP), []

    async def hang_until_fenced(request: AttemptRequest, delivery: Delivery) -> Outcome:
        try:
            await trio.sleep_forever()
        finally:
            steps.append("stopped")

    async def succeed(request: AttemptRequest, delivery: Delivery) -> Outcome:
        steps.append("started")
        return DONE

    first = await teams.start(token, PACK, handle=hang_until_fenced)
    revision = await teams.order()
    await teams.eventually(lambda: first.requests)
    (row,) = (await teams.admin.hooks.explain(revision))["handlers"]
    assert row["stage"] == "running"
    second = await teams.start(token, PACK, handle=succeed)
    first.fall_silent()
    assert await teams.outcome(revision) == "done"
    assert steps == ["stopped", "started"]
    assert second.requests[0].token > first.requests[0].token
    assert second.requests[0].attempt == 1
    assert isinstance(first.error, ConnectionLost)


@pytest.mark.slow
@simulated()
async def test_events_wait_for_a_worker_and_for_its_successors(teams: Teams) -> None:
    """`after` holds across workers, also while the predecessor has none."""
    token = await teams.token("shop", *SHOP)
    ship = {**PACK, "name": "shop.ship", "after": "shop.pack"}
    await teams.drain(await teams.start(token, ship, PACK))
    revision = await teams.order()
    shipper = await teams.start(token, ship)
    await teams.cluster.sleep(1)
    rows = (await teams.admin.hooks.explain(revision))["handlers"]
    assert [row["stage"] for row in rows] == ["unowned", "held"]
    await teams.start(token, PACK)
    assert await teams.outcome(revision, "shop.ship") == "done"
    assert shipper.revisions == [revision]


@pytest.mark.slow
@simulated()
async def test_a_superseded_worker_resumes_when_the_newer_one_is_gone(teams: Teams) -> None:
    """It gets nothing under the newer policy, and does not undo the deploy by reconnecting."""
    token = await teams.token("shop", *SHOP)
    old = await teams.start(token, PACK)
    for change in ({"partitions": 2}, {"name": "shop.box", "renamed_from": "shop.pack"}):
        new = await teams.start(token, PACK | change)
        resumed = await teams.start(token, PACK, is_resumed=True)
        await teams.eventually(lambda: old.standby.get("shop.pack"))
        during = await teams.order()
        assert await teams.outcome(during, str((PACK | change)["name"])) == "done"
        await teams.drain(resumed)
        await teams.drain(new)
        after = await teams.order()
        assert await teams.outcome(after) == "done"
        assert (new.revisions, old.revisions) == ([during], [after])
        await teams.eventually(lambda: not old.standby["shop.pack"])
        old.revisions.clear()


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_rollback_takes_over_after_the_last_clean_stop(teams: Teams) -> None:
    """It does not wait for `member_ttl`, whichever nodes the workers use."""
    token = await teams.token("shop", *SHOP)
    for change in (VERSION_2, {"name": "shop.box", "renamed_from": "shop.pack"}):
        newer = [await teams.start(token, PACK | change, node=each) for each in "ab"]
        rollback = await teams.start(token, PACK, node="c")
        for worker in newer:
            await teams.cluster.sleep(WITHIN_GRACE_S)
            assert rollback.standby["shop.pack"]
            await teams.drain(worker)
        revision = await teams.order()
        await teams.cluster.sleep(WITHIN_GRACE_S)
        assert rollback.revisions == [revision]
        await teams.drain(rollback)


@pytest.mark.slow
@simulated()
async def test_a_restart_or_reconnection_does_not_undo_a_deploy(teams: Teams) -> None:
    """Neither a worker that was there first nor an earlier clean stop shortens the wait."""
    token = await teams.token("shop", *SHOP)
    first = await teams.start(token, PACK)
    await teams.drain(await teams.start(token, PACK | VERSION_2))
    await teams.cluster.sleep(WITHIN_GRACE_S)
    assert first.standby["shop.pack"]
    resumed = await teams.start(token, PACK | VERSION_2, is_resumed=True)
    rollback = await teams.start(token, PACK)
    await teams.cluster.sleep(WITHIN_GRACE_S)
    resumed.disconnect()
    await teams.cluster.sleep(WITHIN_GRACE_S)
    assert rollback.standby["shop.pack"]


@pytest.mark.slow
@simulated()
async def test_one_team_cannot_use_up_the_slots_of_another(teams: Teams) -> None:
    """Its attempts hang, and it opens as many sessions as it may."""
    greedy = await teams.token("greedy", "handlers.manage:greedy", "topics.read:shop.>")
    hook = {"name": "greedy", "pattern": "shop.orders", "concurrency": 256}
    first = await teams.start(greedy, hook, handle=hang)
    for number in range(130):
        await teams.order(str(number))
    await teams.eventually(lambda: len(first.requests) == 128)
    others = [await teams.start(greedy, hook) for _ in range(32)]
    assert isinstance(others[-1].error, Overloaded)
    worker = await teams.start(await teams.token("shop", *SHOP), PACK, handle=hang)
    revisions = [await teams.order(str(number)) for number in range(8)]
    await teams.eventually(lambda: sorted(worker.revisions) == revisions)


@simulated()
async def test_an_invalid_outcome_fails_only_its_event(teams: Teams) -> None:
    """The node applies its limits itself, whatever the worker has checked."""
    outcomes = [
        -7,
        ["failed", "error", {}],
        ["postponed", -1],
        ["succeeded", [["txn", [7, [7], [[]]]]], None, None, None],
        ["succeeded", [["put", ["shop/a", b""]]] * 101, None, None, None],
        ["succeeded", [["job.submit", []]], None, None, None],
    ]
    token = await teams.token("shop", *SHOP)
    worker = await teams.start(token, {**PACK, "max_attempts": 1}, handle=hang)
    for call_id, outcome in enumerate(outcomes, 1):
        worker.requests.clear()
        revision = await teams.order()
        await teams.eventually(lambda: worker.requests)
        worker.send(protocol.DONE, call_id, outcome)
        assert (await teams.outcome(revision)).startswith("dead_letter")
    assert not worker.has_ended
