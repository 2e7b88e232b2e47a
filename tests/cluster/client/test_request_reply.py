"""Asking and answering through clients, over real client ports."""

from __future__ import annotations

import pytest
import trio

from cluster.client import open_client
from cluster.client.client import Client
from cluster.client.results import Reply
from cluster.errors import Malformed, Rejected, Timeout
from tests.cluster.client_cluster import QUICK, Cluster, client_of, cluster_of
from tests.waiting import until

pytestmark = pytest.mark.idle_clock


def waiting(cluster: Cluster) -> int:
    """How many requests have a row."""
    count: int = cluster.node.machine.connection.execute("SELECT count(*) FROM reply_waits").get
    return count


async def pass_time(cluster: Cluster, client: Client, by_ms: int) -> None:
    """What the leader's timekeeper would do."""
    cluster.node.clock_ms += by_ms
    await client.put("tick", b"")


async def test_the_first_reply_reaches_whoever_waits_at_another_port() -> None:
    """And afterwards nothing of it is left."""
    async with cluster_of(2) as cluster:
        ends = cluster.endpoints
        async with (
            open_client(ends[:1], options=QUICK) as asker,
            open_client(ends[1:], options=QUICK) as other,
            trio.open_nursery() as nursery,
        ):
            accepted: list[bool] = []

            async def serve() -> None:
                async with other.requests("prices.*", start=1) as requests:
                    async for request in requests:
                        accepted.append(await other.respond(request, b"1.20", headers={"a": "b"}))
                        accepted.append(await other.respond(request.revision, b"9.99"))

            await other.publish("prices.changed", b"no request")
            nursery.start_soon(serve)
            reply = await asker.emit_and_wait("prices.get", b"apples")
            assert reply is not None
            assert reply == Reply(2, b"1.20", None, {"a": "b"}, "anonymous", reply.wall_ms)
            await until(lambda: not waiting(cluster) and len(accepted) == 2)
            assert accepted == [True, False]
            nursery.cancel_scope.cancel()


async def test_nobody_answers() -> None:
    """None, once no reply can come any more; before that a wait of one's own ends with Timeout."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        identity = await client.emit("t", b"", reply_within="1s")
        with pytest.raises(Timeout):
            await client.reply(identity, timeout_ms=20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pass_time, cluster, client, 1_001)
            assert await client.reply(identity) is None
        assert await client.respond(identity, b"late") is False


async def test_a_waiter_goes_on_at_another_port() -> None:
    """Its connection breaks while it waits, and again after the reply."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        identity = await client.emit("t", b"")
        async with trio.open_nursery() as nursery:

            async def answer() -> None:
                await until(lambda: waiting(cluster))
                cluster.cut()
                assert await client.respond(identity, b"yes")
                cluster.cut()

            nursery.start_soon(answer)
            reply = await client.reply(identity)
        assert reply is not None
        assert reply.payload == b"yes"


async def test_a_node_without_a_leader_keeps_no_waiter() -> None:
    """It may never hear of the reply: the client goes on at another one."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        identity = await client.emit("t", b"")
        first = cluster.connected.index(1)
        async with trio.open_nursery() as nursery:

            async def answer() -> None:
                cluster.node.leader = None
                await until(lambda: cluster.connected[first] == 0)
                cluster.node.leader = "a"
                assert await client.respond(identity, b"yes")

            nursery.start_soon(answer)
            assert await client.reply(identity) is not None


async def test_a_reply_is_for_whoever_asked() -> None:
    """Others hear as little as of a request that never was."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        identity = await client.emit("t", b"")
        await client.respond(identity, b"secret")
        assert await cluster.servers[0].replies.wait(identity, "eve", 100) == []
        assert await client.reply(identity) is not None


async def test_a_question_that_is_asked_again_has_the_same_reply() -> None:
    """By its message id, as a program does that was started again."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        identity = await client.emit("t", b"", message_id="m")
        await client.respond(identity, b"yes")
        found = [await client.emit_and_wait("t", b"", message_id="m") for _ in range(2)]
        await client.put("later", b"")  # whatever was told before has been done
        found.append(await client.emit_and_wait("t", b"", message_id="m"))
        assert [each and each.payload for each in found] == [b"yes"] * 3


async def test_a_request_that_cannot_be() -> None:
    """The time for a reply is bounded."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        with pytest.raises(Rejected, match="the time for a reply"):
            await client.emit("t", b"", reply_within="8d")
        for wrong in (0, -1, 8 * 86_400_000):
            with pytest.raises(Malformed, match="timeout: a reply takes"):
                await client.emit_and_wait("t", b"", timeout_ms=wrong)
        assert waiting(cluster) == 0
