"""Tests for the hook service as a group member: takeover, handover, leases and shutdown."""

import pytest
import trio
from trio.testing import MockClock

from tests.harness.waiting import until
from tests.hooks.fleet import assert_in_order, returns_immediately, running_fleet, takes_10_ms
from tremula.runtime.api.context import HookContext


@pytest.mark.slow
async def test_a_killed_node_is_taken_over_and_little_runs_again(clock: MockClock) -> None:
    """After a kill every event has run, and the number of repeats is within the stated bound."""
    async with running_fleet(unsettled_events_max=8, checkpoint_events=8) as fleet:
        fleet.add_handler("h", takes_10_ms, concurrency=4)
        a, _ = await fleet.start("a", "b")
        for number in range(400):
            fleet.cluster.put(f"k{number % 50}")
        await until(lambda: len(fleet.ended) > 100)
        before = len([run for run in fleet.begun if run.node == "a"])
        assert before > 0
        await a.kill()
        await fleet.until_done("h")
        seen = fleet.revisions("h")
        assert set(seen) == set(range(1, 401))
        assert len(fleet.begun) - 400 <= 8 + 4 + 4, "unsettled, and running on the killed node"
        assert_in_order(fleet, "h")


async def test_a_stopped_node_leaves_nothing_to_run_again(clock: MockClock) -> None:
    """A graceful stop hands over at once, and every event runs exactly once."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        a, b = await fleet.start("a", "b")
        for number in range(300):
            fleet.cluster.put(f"k{number % 50}")
        await until(lambda: len(fleet.ended) > 50)
        stopped_at = trio.current_time()
        await a.stop()
        await until(lambda: len(b.service.works[0].partitions) == 16)
        assert trio.current_time() - stopped_at < 1, "the handover does not wait for session expiry"
        await fleet.until_done("h")
        assert sorted(fleet.revisions("h")) == list(range(1, 301))
        assert len(fleet.begun) == 300


async def test_a_restart_of_the_only_node_continues_where_it_stopped(clock: MockClock) -> None:
    """Events that completed before a stop do not run again, even those above the floor."""
    async with running_fleet() as fleet:

        async def stuck_on_first(context: HookContext) -> None:
            if context.key == "k0" and fleet.nodes["a"].boots == 1:
                await trio.sleep(20)
                raise ValueError("not in this life")

        fleet.add_handler("h", stuck_on_first)
        (a,) = await fleet.start("a")
        for number in range(50):
            fleet.cluster.put(f"k{number}")
        await until(lambda: len(fleet.ended) == 49)
        await a.stop()
        await a.start()
        await fleet.until_done("h")
        assert sorted(fleet.revisions("h")) == list(range(1, 51))


@pytest.mark.slow
async def test_a_new_member_gets_its_share_without_repeats(clock: MockClock) -> None:
    """A partition moves between two live members after its owner has drained it."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        await fleet.start("a")
        for number in range(600):
            fleet.cluster.put(f"k{number % 50}")
        await until(lambda: len(fleet.ended) > 50)
        (b,) = await fleet.start("b")
        await fleet.until_done("h")
        assert len(b.service.works[0].partitions) == 8
        assert len(fleet.begun) == 600
        assert_in_order(fleet, "h")


async def test_a_stop_during_a_handover_waits_only_for_running_attempts(clock: MockClock) -> None:
    """A node that is handing partitions to a new member completes the handover while it stops."""

    async def slow(context: HookContext) -> None:
        await trio.sleep(2)

    async with running_fleet() as fleet:
        fleet.add_handler("h", slow, concurrency=16)
        (a,) = await fleet.start("a")
        for number in range(50):
            fleet.cluster.put(f"k{number}")
        await until(lambda: fleet.running)
        await fleet.start("b")
        await until(lambda: ("b", "group.enter") in fleet.cluster.submitted)
        began = trio.current_time()
        await a.stop()
        assert trio.current_time() - began < 3
        await fleet.until_done("h")
        assert len(fleet.begun) == 50


async def test_tokens_rise_with_each_owner(clock: MockClock) -> None:
    """The fencing token of an event's partition is higher after each change of owner."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        await fleet.start("a", "b")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        owner = fleet.nodes[fleet.ended[-1].node]
        await owner.stop()
        fleet.cluster.put("k")
        await until(lambda: len(fleet.ended) == 2)
        assert fleet.ended[1].token > fleet.ended[0].token


@pytest.mark.slow
async def test_a_partitioned_member_stops_before_its_successor_starts(clock: MockClock) -> None:
    """Without a keepalive its attempts are cancelled, and its checkpoints are fenced when it
    returns."""
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(4.9)

        fleet.add_handler("h", slow, timeout="5s", concurrency=1)
        a, b = await fleet.start("a", "b")
        await until(lambda: len(b.service.works[0].partitions) == 8)
        for number in range(16):
            fleet.cluster.put(f"k{number}")
        await trio.sleep(1)
        a.port.disconnect()
        await until(lambda: len(b.service.works[0].partitions) == 16)
        assert a.service.works[0].running == 0
        assert "hook lease ended" in a.port.log.messages("warning")
        a.port.reconnect()
        await fleet.until_done("h")
        assert fleet.overlaps == 0
        assert a.service.works[0].metrics.checkpoints_fenced > 0
        assert a.service.works[0].metrics.cancelled > 0
        assert set(fleet.revisions("h")) == set(range(1, 17))


async def test_a_lease_counts_from_the_request_and_not_the_response(clock: MockClock) -> None:
    """A delayed response must not extend the local lease beyond the cluster's."""
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(29)

        fleet.add_handler("h", slow, concurrency=16, timeout="30s")
        a, b = await fleet.start("a", "b")
        await until(lambda: len(b.service.works[0].partitions) == 8)
        a.port.response_delay_s = 2
        for number in range(16):
            fleet.cluster.put(f"k{number}")
        keepalive = ("a", "group.keepalive")
        await until(lambda: fleet.cluster.submitted.count(keepalive) == 2)
        await trio.sleep(2.1)
        a.port.disconnect()
        await until(lambda: b.service.works[0].running == 16)
        assert fleet.overlaps == 0


async def test_a_short_disconnection_loses_nothing_and_repeats_nothing(clock: MockClock) -> None:
    """Within its lease a member keeps working, and its checkpoints wait."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        (a,) = await fleet.start("a")
        for number in range(100):
            fleet.cluster.put(f"k{number}")
        await trio.sleep(0.05)
        a.port.disconnect()
        await trio.sleep(3)
        a.port.reconnect()
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == list(range(1, 101))


async def test_a_member_pauses_without_a_leader_and_then_resumes(clock: MockClock) -> None:
    """Sessions do not expire without a leader, so a suspended member resumes its own partitions."""
    async with running_fleet(unsettled_events_max=4, checkpoint_events=4) as fleet:
        fleet.add_handler("h", takes_10_ms)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        a.port.disconnect()
        for number in range(100):
            fleet.cluster.put(f"k{number}")
        fleet.cluster.connection.execute("UPDATE group_sessions SET deadline_ms = 1000000")
        await trio.sleep(30)
        begun = len(fleet.begun)
        assert begun <= 4 + 8, "completed and unconfirmed, and running when the bound was reached"
        a.port.reconnect()
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == list(range(1, 101))


async def test_a_stop_without_a_cluster_times_out_with_a_warning(clock: MockClock) -> None:
    """The wait for the final checkpoint is bounded, and the events that it covered run again."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        fleet.cluster.put("k")
        a.port.disconnect()
        await until(lambda: fleet.ended)
        began = trio.current_time()
        await a.stop()
        assert trio.current_time() - began <= 5
        assert "hooks stopped without leaving their groups" in a.port.log.messages("warning")
        a.port.reconnect()
        await a.start()
        await fleet.until_done("h")
        assert fleet.revisions("h") == [1, 1]


async def test_a_member_rejoins_after_its_session_ends(clock: MockClock) -> None:
    """An expelled member rejoins with new fencing tokens and continues."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        fleet.cluster.do("group.leave", a.service.member)
        for number in range(50):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        assert "hook session lost" in a.port.log.messages("warning")
        assert set(fleet.revisions("h")) == set(range(1, 51))
        assert_in_order(fleet, "h")


async def test_a_replay_stops_what_runs_and_begins_again(clock: MockClock) -> None:
    """After a seek, attempts under the old tokens are stopped before the new ones begin."""

    async def slow(context: HookContext) -> None:
        await trio.sleep(4)

    async with running_fleet() as fleet:
        fleet.add_handler("h", slow)
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        await until(lambda: fleet.running)
        fleet.cluster.do("group.seek", "hook.h", "earliest")
        await fleet.until_done("h")
        assert [run.revision for run in fleet.begun] == [1, 1]
        assert fleet.begun[1].token > fleet.begun[0].token
        assert fleet.overlaps == 0
        assert a.service.works[0].metrics.cancelled == 1


async def test_rejoining_one_group_does_not_hide_the_loss_of_the_others(
    clock: MockClock,
) -> None:
    """The session expired, and one handler rejoined its group before that was noticed.

    The cluster then knows the member again, but not in its other groups.
    """
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        fleet.add_handler("g", takes_10_ms)
        (a,) = await fleet.start("a")
        await until(lambda: all(work.partitions for work in a.service.works))
        fleet.cluster.do("group.leave", a.service.member)
        fleet.cluster.do("group.join", "hook.g", a.service.member, fleet.limits.member_ttl_ms)
        for number in range(50):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        await fleet.until_done("g")
        assert set(fleet.revisions("h")) == set(range(1, 51))
        assert_in_order(fleet, "h")
