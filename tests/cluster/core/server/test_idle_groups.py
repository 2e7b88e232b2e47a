"""Idle members of consumer groups cost nothing, and miss nothing."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import apsw
import pytest
import trio

from cluster.core.machine.operations import pack
from cluster.core.server import idle_groups
from tests.cluster.client_cluster import Cluster, client_of, cluster_of
from tests.harness.waiting import until
from tests.pubsub.floors import floor_min
from tremula.client import TrioClient
from tremula.client.api.groups.consumer import Consumer

pytestmark = pytest.mark.idle_clock
both_modes = pytest.mark.parametrize("mode", ["partitioned", "competing"])


@asynccontextmanager
async def idle_consumers(
    mode: str, count: int = 2
) -> AsyncIterator[tuple[Cluster, TrioClient, list[Consumer]]]:
    """Run a consumer for each of the groups g0, g1 and so on, and wait until all are idle."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        consumers = []
        for number in range(count):
            arguments = [f"g{number}", f"t.{number}", 1, "earliest", 0, {"mode": mode}]
            await client.request("group.define", arguments)
            consumers.append(client.group(f"g{number}").consume(ttl="3s"))
            consumers[-1].next_nowait()
        await until_idle(cluster, count)
        yield cluster, client, consumers


async def until_idle(cluster: Cluster, count: int = 2) -> None:
    following = cluster.servers[0].streams.idle_groups._following
    await until(lambda: len(following) == count)


def count_of(cluster: Cluster, operation: str) -> int:
    return cluster.node.machine.operations.get(operation, [0])[0]


@both_modes
async def test_an_unrelated_write_runs_the_same_statements_with_many_groups(mode: str) -> None:
    """No stream or fetch is visited for it."""

    async def statements(count: int) -> list[str]:
        seen: list[str] = []
        async with idle_consumers(mode, count) as (cluster, _, _):
            node = cluster.node
            node.machine.connection.trace_v2(
                apsw.SQLITE_TRACE_STMT, lambda each: seen.append(each["sql"])
            )
            node.submit(pack(0, 0, "publish", ["other", None, b""]), lambda result: None)
            node.tick()
            assert not cluster.servers[0].streams._awake
            return seen[:]

    assert await statements(6) == await statements(1)


@both_modes
async def test_idle_floors_advance_without_requests(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Retention does not wait for an idle group, and its next event still arrives."""
    monkeypatch.setattr(idle_groups, "ADVANCE_INTERVAL_S", 0.1)
    async with idle_consumers(mode) as (cluster, client, consumers):
        await client.publish("other", b"")
        last = cluster.node.machine.revision
        await until(lambda: floor_min(cluster.node.machine.connection) == last)
        assert count_of(cluster, "group.checkpoint") == count_of(cluster, "group.fetch") == 0
        await client.publish("t.1", b"")
        assert (await anext(consumers[1])).revision == last + 1


@both_modes
@pytest.mark.parametrize("change", ["seek", "pattern", "resume", "redrive"])
async def test_a_change_of_its_group_wakes_a_member(mode: str, change: str) -> None:
    """None of these appends an event that matches the pattern which the member waits for."""
    async with idle_consumers(mode) as (cluster, client, (consumer, _)):
        await client.publish("t.0", b"first")
        delivery = await anext(consumer)
        await (delivery.dead_letter("bad") if change == "redrive" else delivery.ack())
        await client.publish("other", b"")
        await until_idle(cluster)
        requests: dict[str, list[list[Any]]] = {
            "seek": [["group.seek", "g0", "earliest"]],
            "pattern": [
                ["group.define", "g0", "new", 1, "earliest", 1],
                ["publish", "new", None, b""],
            ],
            "resume": [
                ["group.pause", "g0"],
                ["publish", "t.0", None, b""],
                ["group.resume", "g0"],
            ],
            "redrive": [["dlq.redrive", "g0", [delivery.revision]]],
        }
        for name, *arguments in requests[change]:
            await client.request(name, arguments)
        assert (await anext(consumer)).event.topic == ("new" if change == "pattern" else "t.0")


@pytest.mark.slow
async def test_the_consumers_of_a_client_share_their_keepalives() -> None:
    """One whose session is gone joins again, and the others are not affected."""
    async with idle_consumers("partitioned", 4) as (cluster, client, consumers):
        await until(lambda: count_of(cluster, "group.renew") >= 2)
        assert count_of(cluster, "group.keepalive") == 0
        names = [each.member for each in consumers]
        assert await client.request("group.renew", [[*names, "nobody"]]) == ["nobody"]
        await client.request("group.leave", [names[0]])
        await until(lambda: consumers[0].lost and consumers[0].is_alive)
        assert [each.lost for each in consumers] == [1, 0, 0, 0]


@pytest.mark.slow
async def test_members_that_join_at_different_times_send_their_keepalives_together() -> None:
    """Their keepalives can then share a log entry. None waits for more than a third of its TTL."""
    async with idle_consumers("partitioned", 1) as (cluster, _, (first,)):
        await trio.sleep(0.4)
        cluster.node.clock_ms = round(1000 * (trio.current_time() + first._clock_offset_s))
        async with client_of(cluster) as other, other.group("g0").consume(ttl="3s") as second:
            await until(lambda: count_of(cluster, "group.keepalive") >= 6)
            apart_s = (second._keepalive_at - first._keepalive_at + 0.45) % 0.9 - 0.45
            assert abs(apart_s) < 0.2
            assert second._keepalive_at - trio.current_time() <= 1
