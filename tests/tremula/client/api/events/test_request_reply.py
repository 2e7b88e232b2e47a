"""Request and reply through real client ports."""

import pytest
import trio

from tests.cluster.client_cluster import QUICK, Cluster, client_of, cluster_of
from tests.harness.waiting import until
from tremula.client import TrioClient, open_trio_client
from tremula.client.api.effects import publish
from tremula.client.api.results import Reply
from tremula.errors import Malformed, Rejected, Timeout

pytestmark = pytest.mark.idle_clock


def waiting(cluster: Cluster) -> int:
    """Return the number of stored requests."""
    count: int = cluster.node.machine.connection.execute("SELECT count(*) FROM reply_waits").get
    return count


async def pass_time(cluster: Cluster, client: TrioClient, by_ms: int) -> None:
    """Advance the cluster's clock, as the leader's timer would."""
    cluster.node.clock_ms += by_ms
    await client.put("tick", b"")


async def test_the_first_reply_reaches_a_client_on_another_port() -> None:
    """Afterwards the request is removed from the state."""
    async with cluster_of(2) as cluster:
        ends = cluster.endpoints
        async with (
            open_trio_client(ends[:1], options=QUICK) as requester,
            open_trio_client(ends[1:], options=QUICK) as other,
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
            reply = await requester.emit_and_wait("prices.get", b"apples")
            assert reply is not None
            assert reply == Reply(2, b"1.20", None, {"a": "b"}, "anonymous", reply.wall_ms)
            await until(lambda: not waiting(cluster) and len(accepted) == 2)
            assert accepted == [True, False]
            nursery.cancel_scope.cancel()


async def test_a_request_without_a_reply() -> None:
    """The result is None once the request has expired. A shorter wait raises Timeout."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        request_id = await client.emit("t", b"", reply_within="1s")
        with pytest.raises(Timeout):
            await client.reply(request_id, timeout="20ms")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pass_time, cluster, client, 1_001)
            assert await client.reply(request_id) is None
        assert await client.respond(request_id, b"late") is False


async def test_a_waiter_continues_on_another_port() -> None:
    """Its connection breaks while it waits, and again after the reply."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        request_id = await client.emit("t", b"")
        async with trio.open_nursery() as nursery:

            async def answer() -> None:
                await trio.sleep(0.02)  # on the idle clock: until the client is waiting
                cluster.cut()
                assert await client.respond(request_id, b"yes")
                cluster.cut()

            nursery.start_soon(answer)
            reply = await client.reply(request_id)
        assert reply is not None
        assert reply.payload == b"yes"


async def test_a_node_without_a_leader_keeps_no_waiter() -> None:
    """That node may never apply the reply, so the client continues on another one."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        request_id = await client.emit("t", b"")
        first = cluster.connection_counts.index(1)
        async with trio.open_nursery() as nursery:

            async def answer() -> None:
                cluster.node.leader = None
                await until(lambda: cluster.connection_counts[first] == 0)
                cluster.node.leader = "a"
                assert await client.respond(request_id, b"yes")

            nursery.start_soon(answer)
            assert await client.reply(request_id) is not None


async def test_only_the_requester_can_read_a_reply() -> None:
    """For another caller, the request appears not to exist."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        request_id = await client.emit("t", b"")
        await client.respond(request_id, b"secret")
        assert await cluster.servers[0].replies.wait(request_id, "eve", 100) == []
        assert await client.reply(request_id) is not None


async def test_a_repeated_request_gets_the_same_reply() -> None:
    """A restarted program repeats the request with the same message id."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        request_id = await client.emit("t", b"", message_id="m")
        await client.respond(request_id, b"yes")
        found = [await client.emit_and_wait("t", b"", message_id="m") for _ in range(2)]
        await client.put("later", b"")  # earlier messages have been processed after this
        found.append(await client.emit_and_wait("t", b"", message_id="m"))
        assert [each and each.payload for each in found] == [b"yes"] * 3


async def test_an_invalid_reply_timeout_is_rejected() -> None:
    """The time for a reply is bounded."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        with pytest.raises(Rejected, match="the reply timeout"):
            await client.emit("t", b"", reply_within="8d")
        for wrong in ("0s", "8d"):
            with pytest.raises(Malformed, match="timeout: a reply takes"):
                await client.emit_and_wait("t", b"", timeout=wrong)
        assert waiting(cluster) == 0


async def test_other_payloads_than_bytes_and_text_are_json() -> None:
    """Events, requests and replies encode them as jobs do."""
    value, encoded = {"é": [1, None]}, ('{"é":[1,null]}'.encode(), "application/json")
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        first = await client.publish("t", value)
        await client.publish_batch([publish("t", value)])
        await client.txn([], [publish("t", value)])
        request = await client.emit("t", value)
        await client.publish("t", "text")
        await client.publish("t", [1], content_type="application/x+json")
        expected = [*[encoded] * 4, (b"text", None), (b"[1]", "application/x+json")]
        async with client.subscribe("t", start=first) as events:
            found = [await anext(events) for _ in expected]
        assert [(event.payload, event.content_type) for event in found] == expected
        await client.respond(request, value)
        reply = await client.reply(request)
        assert reply is not None
        assert (reply.payload, reply.content_type) == encoded
        for wrong in (object(), float("nan")):
            with pytest.raises(Malformed):
                await client.publish_later("t", wrong, delay="1h")


async def test_a_reply_continues_the_trace_of_its_request() -> None:
    """Unless the responder has a context of its own. The event of an override shows which it is."""
    requested, own = (f"00-{digit * 32}-{digit * 16}-01" for digit in "12")
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        revision = await client.emit("prices.get", b"", traceparent=requested)
        [request] = (await client.read_events(revision)).events
        for responder in (client, client.with_meta(traceparent=own)):
            await responder.breaking_glass("test").respond(request, b"1")
        page = await client.read_events(revision, pattern="hooks.veto.overridden")
    assert [event.traceparent for event in page.events] == [requested, own]
