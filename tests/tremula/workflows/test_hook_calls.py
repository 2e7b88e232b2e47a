"""`run.call` on a simulated node. The generated programs check it under faults."""

from collections.abc import Awaitable, Callable

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.tremula.workflows import calling_flows
from tests.tremula.workflows.calling_flows import (
    TIMEOUT_S,
    gathered,
    outcomes,
    pair,
    purchase,
    purchases,
    race,
)
from tests.tremula.workflows.workers import LONG, fails, states
from tremula import TrioClient
from tremula.limits.workflows import CALLS_WAITING_MAX, ENTRIES_WAITING_MAX
from tremula.workflows.hook_calls import HOLD_S

pytestmark = pytest.mark.slow


def simulated(test: Callable[[Cluster, TrioClient], Awaitable[None]]) -> Callable[[], None]:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await test(cluster, client)

    def run() -> None:
        SimulatedCluster(1).run(scenario, hooks=[calling_flows], nodes=1, loop="trio")

    return run


@simulated
async def test_each_outcome_is_replayed(cluster: Cluster, client: TrioClient) -> None:
    """A veto is an outcome too, so that the function can compensate."""
    rule = {"name": "lucky", "topics": "money.*", "require": "json != 13", "covers_handlers": True}
    await client.request("veto.set", [rule])
    handle = await client.start_workflow(outcomes)
    assert await handle.wait(timeout=LONG) == [
        5, {"cents": 6}, "ff", ["too little", {"missing": 4}],
        "call_failed", "invalid_payload", "vetoed", "call_expired",
    ]  # fmt: skip
    assert await client.get("a", int) == 6
    assert await client.get("late") is None
    event = cluster.events("hooks.group.called")[0]
    entry = (await handle.timeline())["entries"][0]
    assert (event.causation_id, event.revision) == (handle.id, entry["call"]["id"])


@simulated
async def test_a_saga_keeps_its_money(cluster: Cluster, client: TrioClient) -> None:
    """It is declined and retried while its hook is disabled, is cancelled, and expires."""
    handle = await client.start_workflow(purchase, 0)
    await fails(handle, 'step "debit" failed: Decline: too little')
    await client.put("ann", 100)
    await client.hooks.disable("add")
    await handle.retry()
    await cluster.sleep("31s")
    assert (await handle.timeline())["is_waiting"]
    await client.hooks.enable("add")
    await handle.wait(timeout=LONG)

    cancelled = await client.start_workflow(purchase, 2, id="lost/1")
    expired = await client.start_workflow(purchase, 4, id="lost/2")
    await cluster.sleep("1s")
    await cancelled.cancel()
    await fails(expired, "only a forced retry")
    await cluster.sleep("2s")
    assert list((await states(cancelled)).values()) == ["completed", "cancelled", "completed"]
    assert await client.get("ann", int) == 70
    assert await client.count(prefix="lost/") == 0


@simulated
async def test_a_timeout_never_hides_a_result(cluster: Cluster, client: TrioClient) -> None:
    """The hook commits just before, during and after the withdrawal of its call."""
    cluster.slow_disk(cluster.names[0], 0.01)
    for shape in ("timeout", "wait_for", "gather"):
        commits = set()
        for early_ms in range(0, 70, 7):
            name = f"{shape}-{early_ms}"
            given = shape, TIMEOUT_S - early_ms / 1000
            seen = await (await client.start_workflow(race, given, id=name)).wait(timeout=LONG)
            has_committed = await client.get(name) is not None
            assert seen == [has_committed] * 2, name
            commits.add(has_committed)
        assert commits == {False, True}


@pytest.mark.full
@simulated
async def test_a_failed_gather_never_hides_a_result(cluster: Cluster, client: TrioClient) -> None:
    """The hook commits just before, during and after the failure of another branch."""
    cluster.slow_disk(cluster.names[0], 0.01)
    for shape in ("expiry", "nested", "later", "again", "loop"):
        commits = set()
        for takes_ms in (60, 85, 100, 115, 130, 400):
            name = f"{shape}-{takes_ms}"
            handle = await client.start_workflow(gathered, (shape, takes_ms / 1000), id=name)
            seen = await handle.wait(timeout=LONG)
            has_committed = await client.get(name) is not None
            assert seen == [has_committed] * 2, name
            commits.add(has_committed)
        assert commits == {False, True}


@simulated
async def test_the_branches_of_a_failed_gather_recover(
    cluster: Cluster, client: TrioClient
) -> None:
    """Each can undo its own calls. If none does, a retry repeats the withdrawn ones."""
    await client.put("ann", 100)
    for buyers in (["ann", "bob"], ["bob", "ann"]):
        await fails(await client.start_workflow(purchases, buyers), "too little")
        assert await client.get("ann", int) == 100
    handle = await client.start_workflow(pair)
    await fails(handle, "too little")
    await client.put("cy", 1)
    await handle.retry()
    await handle.wait(timeout=LONG)
    assert await client.count(prefix="goods/") == 0


@simulated
async def test_a_withdrawn_call_frees_its_key(cluster: Cluster, client: TrioClient) -> None:
    """A refund must not wait for the snooze of the call that it replaces."""
    handle = await client.start_workflow(calling_flows.impatient)
    assert await handle.wait(timeout=LONG) == 1


@pytest.mark.full
@simulated
async def test_a_run_makes_more_calls_than_can_wait(cluster: Cluster, client: TrioClient) -> None:
    """It is suspended meanwhile, and does not fail because its hook is slow."""
    await client.call("add", 1, key="first")
    await client.hooks.disable("add")
    handle = await client.start_workflow(calling_flows.payroll, 300)
    await cluster.sleep("2s")
    assert (await handle.timeline())["is_waiting"]
    await client.hooks.enable("add")
    await handle.wait(timeout=LONG)
    assert await client.count(prefix="paid/") == 300


@simulated
async def test_a_refusal_does_not_hide_a_timeout(cluster: Cluster, client: TrioClient) -> None:
    """Both reach a `gather`, which can raise only one."""
    cluster.slow_disk(cluster.names[0], 0.01)
    for timeout_ms in range(5, 60, 8):
        handle = await client.start_workflow(calling_flows.refused_in_time, timeout_ms / 1000)
        await handle.wait(timeout="10s")


@simulated
async def test_a_discarded_result_is_reported(cluster: Cluster, client: TrioClient) -> None:
    """A `gather` discards it, if that is cancelled itself."""
    cluster.slow_disk(cluster.names[0], 0.01)
    lost = 0
    for takes_ms in range(65, 100, 5):
        name = str(takes_ms)
        handle = await client.start_workflow(calling_flows.timed_gather, takes_ms / 1000, id=name)
        is_lost = not await handle.wait(timeout=LONG) and await client.get(name) is not None
        assert is_lost == ("may discard" in repr(await handle.timeline()))
        lost += is_lost
    assert lost


@simulated
async def test_a_payload_keeps_its_type(cluster: Cluster, client: TrioClient) -> None:
    """A string stays one although it looks like a number, and what does not fit is never sent."""
    handle = await client.start_workflow(calling_flows.echoes, "12")
    assert await handle.wait(timeout=LONG) == "'12'"
    await fails(await client.start_workflow(calling_flows.echoes, [12]), "list")
    assert len(cluster.events("hooks.group.called")) == 1


@simulated
async def test_a_cancelled_task_finishes_its_refund(cluster: Cluster, client: TrioClient) -> None:
    """A task group cancels it, perhaps while a sibling's timeout is pending, or a timeout does."""
    for shape in ("timer", "gather", "finally"):
        await (await client.start_workflow(calling_flows.refunded, shape, id=shape)).wait(
            timeout=LONG
        )
        assert await client.get(shape, int) == 1, shape
    for flow in (calling_flows.overdue_on_asyncio, calling_flows.overdue_on_trio):
        handle = await client.start_workflow(flow)
        assert await handle.wait(timeout="10s") == ["refunded"]


@simulated
async def test_a_retry_repeats_every_withdrawn_call(cluster: Cluster, client: TrioClient) -> None:
    """There are more of them than can wait at a time."""
    await client.call("mark", 0, key="first")
    await client.hooks.disable("mark")
    handle = await client.start_workflow(calling_flows.collection, ENTRIES_WAITING_MAX)
    await fails(handle, "Decline")
    await client.put("ann", 1)
    await client.hooks.enable("mark")
    await handle.retry()
    await handle.wait(timeout=LONG)
    assert await client.count(prefix="marked/") == ENTRIES_WAITING_MAX


@simulated
async def test_the_callers_of_a_slow_hook_free_their_slot(
    cluster: Cluster, client: TrioClient
) -> None:
    """Only the first waits in memory. Once the hook is quick again, a call needs no replay."""
    await client.call("mark", 0, key="first")
    await client.hooks.disable("mark")
    handles = [await client.start_workflow(calling_flows.deposit) for _ in range(6)]
    await cluster.sleep(3 * HOLD_S)
    assert (await handles[-1].timeline())["is_waiting"]
    await client.hooks.enable("mark")
    for handle in handles:
        await handle.wait(timeout=LONG)
    for attempts in (2, 1):
        before = len(cluster.attempts("deposit"))
        await (await client.start_workflow(calling_flows.deposit)).wait(timeout=LONG)
        assert len(cluster.attempts("deposit")) - before == attempts


@simulated
async def test_a_deploy_renames_a_waiting_call(cluster: Cluster, client: TrioClient) -> None:
    """The old call is withdrawn if the run resumes first, and otherwise gets a warning."""
    await client.call("add", 1, key="first")
    await client.hooks.disable("add")
    resumed = await client.start_workflow(calling_flows.renamed, id="resumed")
    late = await client.start_workflow(calling_flows.renamed, id="late")
    await cluster.sleep("1s")
    await client.put("name", "new")
    await resumed.retry()
    await cluster.sleep("1s")
    await client.hooks.enable("add")
    for name, handle, commits in (("resumed", resumed, 1), ("late", late, 2)):
        await handle.wait(timeout=LONG)
        assert await client.get(name, int) == commits
        assert ("no longer makes" in repr(await handle.timeline())) == (commits == 2)


@simulated
async def test_a_refund_passes_the_waiting_calls(cluster: Cluster, client: TrioClient) -> None:
    """They are at the run's limit, and their hook is disabled."""
    await client.call("mark", 0, key="first")
    await client.hooks.disable("mark")
    await client.start_workflow(calling_flows.crowded, CALLS_WAITING_MAX)
    await cluster.sleep("3s")
    assert await client.get("ann", int) == 1
