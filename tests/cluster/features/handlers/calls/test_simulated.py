"""Calls and timers on simulated nodes."""

from contextlib import suppress
from functools import partial
from typing import Any, assert_type

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tests.cluster.features.handlers.calls.desk import Step, Total, batched, desk, picky
from tests.cluster.features.handlers.calls.scenarios import simulated, total
from tremula import (
    AsyncHookContext,
    CallExpired,
    CallFailed,
    Decline,
    DefiniteError,
    Effect,
    OutcomeUnknown,
    Rejected,
    TrioClient,
    hook,
    publish_later,
)


async def dead_letters(client: TrioClient, handler: str = "desk") -> list[dict[str, Any]]:
    return list((await client.hooks.info(handler))["letters"])


@pytest.mark.slow
@simulated
async def test_results_are_typed_and_ordered_behind_events(
    cluster: Cluster, client: TrioClient
) -> None:
    """A hook can also be called by name, and a seek repeats no call."""
    await client.publish("desk.work", Step(5, sleep_s=1), key="a")
    assert assert_type(await client.call(desk, Step(1), key="a"), Total) == Total(6)
    assert await client.call("desk", {"add": 1}, key="a") == {"value": 7}
    await client.publish("picky.a", 3)  # its result is discarded
    assert assert_type(await client.call(picky, 1, topic="picky.a"), list[int]) == []
    await client.group("hook.desk").seek("earliest")
    assert await total(client) == 12, "only the event runs again"


@pytest.mark.slow
@simulated
async def test_failures_reach_the_caller_at_once(cluster: Cluster, client: TrioClient) -> None:
    """None changes anything, becomes a dead letter or blocks its key."""
    began = trio.current_time()
    with pytest.raises(Decline, match="negative") as refusal:
        await total(client, add=-1)
    assert refusal.value.details == {"total": -1}
    for then, error in (("give up", "no way"), ("bad effect", "unknown_lease")):
        with pytest.raises(CallFailed, match=error):
            await total(client, add=1, then=then)
    with pytest.raises(CallFailed, match="invalid_payload"):
        await client.call("desk", {"add": "one"})
    for number, error in ((13, "unlucky"), (0, "filter")):
        with pytest.raises(CallFailed, match=error):
            await client.call(picky, number, topic="picky.a")
    with pytest.raises(Rejected, match="takes batches"):
        await client.call(batched)
    with pytest.raises(Rejected, match="unknown_handler"):
        await client.call("missing")
    with pytest.raises(Rejected, match="no single topic"):
        await client.call("picky", 1)
    assert trio.current_time() < began + 1
    with pytest.raises(CallFailed, match="down"):  # instead of a retry after its timeout
        await total(client, add=1, then="raise")
    assert await total(client) == 0
    assert await dead_letters(client) == await dead_letters(client, "picky") == []


@pytest.mark.slow
@simulated
async def test_calls_in_a_series_are_checked_separately(
    cluster: Cluster, client: TrioClient
) -> None:
    """A veto or an unknown handler refuses only its own call."""
    outcomes: dict[int, object] = {}

    async def call(handler: str, add: int) -> None:
        try:
            outcomes[add] = (await client.call(handler, {"add": add}, key=f"k{add}"))["value"]
        except DefiniteError:
            outcomes[add] = None

    rule = {"name": "lucky", "topics": "desk.*", "require": "json.add != 13"}
    await client.request("veto.set", [rule])
    for first in (0, 10, 20):
        async with trio.open_nursery() as nursery:
            for add in range(first, first + 10):
                nursery.start_soon(call, "missing" if add == 25 else "desk", add)
    assert outcomes == {add: None if add in (13, 25) else add for add in range(30)}


@pytest.mark.slow
@simulated
async def test_an_expired_call_changes_nothing(cluster: Cluster, client: TrioClient) -> None:
    """The last call reads the first one's uncommitted write. The others do not hold it up."""
    assert await total(client, add=1) == 1
    for step in (Step(10, sleep_s=3), Step(100, sleep_s=50)):
        with pytest.raises(CallExpired):
            await client.call(desk, step, key="a", timeout="1s")
    assert await total(client, add=1) == 2
    with pytest.raises(CallExpired):
        await client.call(desk, Step(then="snooze"), key="a", timeout="1s")
    assert await total(client) == 2
    assert await dead_letters(client) == []


@pytest.mark.slow
@simulated
async def test_a_refusal_with_an_outdated_read_runs_again(
    cluster: Cluster, client: TrioClient
) -> None:
    """Another key's event adds to the counter while the function runs."""
    await client.publish_later("desk.work", Step(5, counter="a"), key="b", delay="1s")
    assert await total(client, add=-1, sleep_s=2) == 4


@pytest.mark.slow
@simulated
async def test_a_key_keeps_results_and_refusals_only(cluster: Cluster, client: TrioClient) -> None:
    """A repetition joins a waiting call, and runs an expired one again."""
    slow = partial(client.call, "desk", Step(1, sleep_s=2), key="a", idempotency_key="slow")
    refused = partial(client.call, "desk", Step(-1), key="a", idempotency_key="refused")
    with pytest.raises(Decline):
        await refused()
    with pytest.raises(CallExpired):
        await slow(timeout="1s")
    with trio.move_on_after(0.5):
        await slow()
    assert await slow() == {"value": 1}
    await cluster.sleep(20)  # the rows of the calls are gone
    assert await slow(timeout="3s") == {"value": 1}
    with pytest.raises(Decline):
        await refused()
    with pytest.raises(Rejected, match="idempotency_key_reused"):
        await slow(key="b")
    assert await total(client) == 1


@pytest.mark.slow
@simulated
async def test_erasure_reaches_the_payload_and_the_result(
    cluster: Cluster, client: TrioClient
) -> None:
    """A repetition neither gets the result nor runs again."""
    call = partial(client.call, "desk", Step(7), key="a", idempotency_key="k")
    await call()
    async with client.subscribe("hooks.group.called", "earliest") as events:
        revision = (await anext(events)).revision
    await client.request("erasure.start", [None, revision])
    await cluster.sleep(10)
    assert "add" not in repr(await client.event(revision))
    with pytest.raises(Rejected, match="unknown_call"):
        await client.request("call.wait", [revision])
    with pytest.raises(OutcomeUnknown):
        await call()


@pytest.mark.slow
@partial(simulated, nodes=3)
async def test_results_agree_with_the_state_after_a_crash(
    cluster: Cluster, client: TrioClient
) -> None:
    """Each increment has exactly one caller that got its result."""
    results = []

    async def keep_calling() -> None:
        for _ in range(10):
            with suppress(CallExpired):
                results.append((await client.call(desk, Step(1), key="a", timeout="5s")).value)

    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(keep_calling)
        await cluster.eventually(lambda: bool(results))
        cluster.crash(cluster.leader)
    assert sorted(results) == list(range(1, await total(client) + 1))


@simulated
async def test_a_slow_commit_leaves_no_unknown_outcome(
    cluster: Cluster, client: TrioClient
) -> None:
    """The call is still on its way into the log when its timeout ends."""
    await total(client)
    cluster.freeze(cluster.leader, 2)
    assert await client.call(desk, Step(1), key="a", timeout="1s") == Total(1)


@pytest.mark.slow
@simulated
async def test_a_timer_is_replaced_and_can_set_itself(cluster: Cluster, client: TrioClient) -> None:
    """Timers are listed in pages, and can be cancelled by their id."""
    await total(client, timer_s=1, timer={"add": 100})
    await total(client, timer_s=2, timer={"add": 1, "timer_s": 1, "timer": {"add": 10}})
    await total(client, "b", timer_s=2, timer={"add": 1})
    (first,), more = await client.timers("desk", limit=1)
    assert (first.key, first.name, first.revision, more) == ("a", "alarm", None, True)
    (second,), _ = await client.timers("desk", after=first.id)
    assert (await client.timers("desk", key="b")).timers == [second]
    assert await client.cancel_delayed(second.id)
    await cluster.sleep(5)
    assert (await total(client), await total(client, "b")) == (11, 0)
    assert (await client.timers("desk")).timers == []
    with pytest.raises(CallFailed, match='does not handle the topic "other"'):
        await total(client, timer_s=1, timer_topic="other")


@pytest.mark.slow
@simulated
async def test_a_timer_can_be_cancelled_after_it_has_fired(
    cluster: Cluster, client: TrioClient
) -> None:
    """Neither its writes nor its failure remain."""
    for timer in ({"add": 100}, {"then": "give up"}):
        for change in (Step(sleep_s=2, then="cancel"), Step(sleep_s=2, timer_s=3_600)):
            await total(client, timer_s=1, timer=timer)
            await client.call(desk, change, key="a")
            assert await total(client) == 0
    assert await dead_letters(client) == []


@pytest.mark.slow
@simulated
async def test_a_cancelled_timer_ends_its_snooze(cluster: Cluster, client: TrioClient) -> None:
    """Until then it holds its key."""
    await total(client, timer_s=1, timer={"then": "snooze"})
    await cluster.sleep(2)
    await client.publish("desk.work", Step(1), key="a")
    await cluster.sleep(10)
    assert await client.get("a", int) == 0
    (timer,), _ = await client.timers("desk")
    await client.cancel_delayed(timer.id)
    assert await total(client) == 1


@pytest.mark.slow
@simulated
async def test_a_redrive_does_not_revive_a_cancelled_timer(
    cluster: Cluster, client: TrioClient
) -> None:
    """A timer that is still current runs, and a purge deletes it."""
    for key in "abc":
        await total(client, key, timer_s=1, timer={"add": -1})  # without a caller, it gives up
    await cluster.sleep(2)
    await total(client, "a", add=5)
    await total(client, "b", add=5, then="cancel")
    await client.group("hook.desk").redrive(
        [each["revision"] for each in await dead_letters(client)], force=True
    )
    assert [await total(client, key) for key in "abc"] == [4, 5, 0]
    assert [timer.key for timer in (await client.timers("desk")).timers] == ["c"]
    await client.group("hook.desk").purge([each["revision"] for each in await dead_letters(client)])
    assert (await client.timers("desk")).timers == []


@pytest.mark.slow
def test_a_hook_at_the_limit_of_dead_letters_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """It stops exactly there, although its checkpoints have more events than fit."""
    for name in ("pubsub.consumer_groups.checkpoint", "hooks.control.queries"):
        monkeypatch.setattr(f"{name}.DEAD_LETTERS_MAX", 5)

    async def scenario(cluster: Cluster, client: TrioClient) -> None:
        await client.publish_batch([["desk.work", str(key), b'{"add": -1}'] for key in range(20)])
        await cluster.sleep(2)
        (row,) = await client.hooks.list(search="desk")
        assert "stopped at the limit of 5 dead letters" in row["problem"]
        assert row["problem"].startswith("stopped at")  # scripts match it

    simulated(scenario)()


def test_forgotten_keys_are_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call from a hook needs an idempotency key, and a timer needs the key of its event."""
    monkeypatch.setenv("TREMULA_STRICT", "false")

    @hook("outer")
    async def outer(context: AsyncHookContext, key: str | None) -> Effect:
        await context.client.call(desk, Step(1), key="a", idempotency_key=key)
        return publish_later("outer", b"", key=key, delay="1d", name="n")

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for key, warnings in (("given", 0), (None, 1), (None, 1)):
                await client.call(outer, key, key="ann")
                assert caplog.text.count("without an idempotency_key") == warnings
                assert caplog.text.count("a timer without a key") == warnings

    SimulatedCluster(1).run(scenario, hooks=[outer, desk], nodes=1)
