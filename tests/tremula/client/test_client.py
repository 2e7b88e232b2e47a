"""The Python client against real ports on loopback: its interface, concurrent use and limits."""

from typing import Any

import pytest
import trio

from cluster.core.server import ServerLimits
from tests.cluster.client_cluster import (
    client_of,
    cluster_of,
)
from tests.harness.waiting import until
from tremula.client import ClientOptions, Entry, open_trio_client
from tremula.client.connection.call import ClientCall
from tremula.client.connection.window import SequenceWindow
from tremula.effects import delete, get, put
from tremula.errors import (
    Closed,
    ConnectionLost,
    DefiniteError,
    LimitExceeded,
    Malformed,
    Overloaded,
    Rejected,
)

pytestmark = pytest.mark.idle_clock


async def test_the_whole_interface() -> None:
    """Each method returns what its documentation says."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        assert await client.put("a/1", b"one") == 1
        assert await client.put("a/2", b"two", ttl="1m", expected_revision=0) == 2
        assert await client.get("a/1") == Entry("a/1", b"one", 1, 1, 1, None)
        assert await client.get("a/9", level="local") is None
        page = await client.range("a/", "a0", limit=1, keys_only=True)
        assert ([entry.key for entry in page.entries], page.more, page.revision) == (
            ["a/1"],
            True,
            2,
        )
        page = await client.range("a/", "a0", after="a/1")
        assert [entry.value for entry in page.entries] == [b"two"]
        assert await client.count("a/") == 2
        assert await client.delete("a/1") == 3
        assert await client.delete("a/1") == 0
        assert await client.batch([put("b", b""), delete("a/2")]) == (4, 2)
        succeeded, results = await client.txn(
            [["b", "version", "=", 1]], [put("b", b"x")], [get("b")]
        )
        assert (succeeded, results) == (True, [6])
        assert await client.publish("t", b"p", key="k", headers={"h": "v"}) == 7
        assert await client.publish_batch([["t", None, b"", None, None]] * 2) == (8, 2)
        events, following, newest = await client.read_events(7, pattern="t", limit=1)
        assert events[0].data == (b"p", None, {"h": "v"})
        assert (following, newest) == (8, 9)
        assert (await client.status())["leader"] == "a"
        assert await client.members() == cluster.node.machine.members
        assert client.node == "a"


async def test_errors_leave_the_block_unwrapped() -> None:
    """`except Rejected` works around `async with open_client(...)` too: no exception group."""
    async with cluster_of(1) as cluster:
        with pytest.raises(Rejected) as raised:
            async with client_of(cluster) as client:
                await client.put("k", b"v", expected_revision=5)
        assert raised.value.code == "revision_mismatch"
        assert isinstance(raised.value, DefiniteError)


async def test_a_session_is_opened_by_the_first_mutation_only() -> None:
    """Reads need no session, and concurrent first writes share one."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.get("k")
        assert cluster.node.machine.sessions_count == 0
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(client.put, f"k{number}", b"v")
        assert cluster.node.machine.sessions_count == 1
        assert cluster.node.machine.revision == 20


async def test_closing_a_client_closes_its_session() -> None:
    """Short-lived clients leave nothing behind in the replicated state."""
    async with cluster_of(1) as cluster:
        async with client_of(cluster) as client:
            await client.put("k", b"v")
            assert cluster.node.machine.sessions_count == 1
        await until(lambda: cluster.node.machine.sessions_count == 0)


async def test_concurrent_requests_are_sent_together() -> None:
    """Sixty-four concurrent writes need at most two entries.

    The first is sent alone, because the client cannot know that more will follow.
    """
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("warm", b"")
        ticks = cluster.node.ticks
        async with trio.open_nursery() as nursery:
            for number in range(64):
                nursery.start_soon(client.put, f"k{number}", b"v")
        assert cluster.node.ticks <= ticks + 2
        assert cluster.connection_counts == [1]


async def test_the_callback_style_needs_no_task() -> None:
    """Each callback is called once, and may start the next request."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        results: list[Any] = []

        def done(result: Any) -> None:
            results.append(result)
            if len(results) <= 90:
                client.request_nowait("put", ["k", b"v", None, None], done)

        for _ in range(10):
            client.request_nowait("put", ["k", b"v", None, None], done)
        await until(lambda: len(results) == 100)
        assert sorted(results) == list(range(1, 101))


async def test_the_retry_window_is_never_overrun() -> None:
    """While the oldest mutation has no response, the client starts only as many as the server keeps
    results for."""
    options = ClientOptions(mutations_in_flight_max=32)
    async with cluster_of(1) as cluster, client_of(cluster, options) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        results: list[Any] = []
        for _ in range(100):
            client.request_nowait("put", ["k", b"v", None, None], results.append)
        client.request_nowait("get", ["k", "local"], results.append)
        await until(lambda: cluster.node.waiting == 32)
        await until(lambda: len(results) == 1)
        assert results[0][1] == b"0"
        cluster.node.release()
        await until(lambda: len(results) == 101)
        assert results[1:] == list(range(2, 102))


@pytest.mark.parametrize(("name", "args"), [("put", [b"v", None, None]), ("get", ["local"])])
async def test_a_new_request_does_not_overtake_those_that_wait(name: str, args: list[Any]) -> None:
    """This holds even for a request made by the callback that frees the slot."""
    options = ClientOptions(mutations_in_flight_max=1, requests_in_flight_max=1)
    async with cluster_of(1) as cluster, client_of(cluster, options) as client:
        await client.put("k", b"0")
        order: list[str] = []

        def first(_: Any) -> None:
            order.append("first")
            client.request_nowait(name, ["k", *args], lambda _: order.append("made by first"))

        client.request_nowait(name, ["k", *args], first)
        client.request_nowait(name, ["k", *args], lambda _: order.append("waiting"))
        await until(lambda: len(order) == 3)
        assert order == ["first", "waiting", "made by first"]


def test_the_window_counts_from_the_oldest() -> None:
    """Later responses free no slots, because the window starts at the oldest pending sequence
    number."""
    window = SequenceWindow(4)
    calls = [ClientCall("put", [], lambda result: None, 1_000, 1.0, None) for _ in range(6)]
    assert not window.assign_seq(calls[0])  # there is no session
    window.client_id = 7
    assert [window.assign_seq(call) for call in calls[:5]] == [True] * 4 + [False]
    for call in calls[1:4]:
        window.release(call)
    assert not window.assign_seq(calls[4])
    window.release(calls[0])
    assert window.assign_seq(calls[4])
    assert [(call.client_id, call.seq) for call in calls[:5]] == [(7, n) for n in range(1, 6)]


async def test_too_many_waiting_requests_raise_overloaded() -> None:
    """The client's own queue has a bound."""
    options = ClientOptions(requests_waiting_max=3)
    async with cluster_of(1) as cluster, client_of(cluster, options) as client:
        results: list[Any] = []
        for _ in range(4):
            client.request_nowait("get", ["k"], results.append)
        assert isinstance(results[0], Overloaded)
        await until(lambda: len(results) == 4)
        assert results[1:] == [None, None, None]


async def test_an_oversized_request_is_not_sent() -> None:
    """The client knows the node's limit from the greeting, so the connection stays open."""
    limits = ServerLimits(request_bytes_max=100_000)
    async with cluster_of(1, limits) as cluster, client_of(cluster) as client:
        await client.put("k", b"0")
        with pytest.raises(LimitExceeded) as raised:
            await client.put("k", bytes(200_000))
        assert raised.value.maximum == 100_000
        assert await client.put("k", b"1") == 2
        assert cluster.listeners[0].accepted == 1


async def test_a_request_with_too_many_items_is_not_sent() -> None:
    """The node would close the connection, and the client would retry until its deadline."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        with pytest.raises(LimitExceeded) as raised:
            await client.request("txn", [[], [["delete", "k"]] * 20_000])
        assert (raised.value.limit, raised.value.actual) == ("request_items_max", 20_000)
        with pytest.raises(LimitExceeded):
            await client.publish("t", b"", headers=dict.fromkeys(map(str, range(20_000)), ""))
        with pytest.raises(LimitExceeded):
            await anext(client.subscribe("x" * 5_000_000))
        assert await client.put("k", b"1") == 1
        assert cluster.listeners[0].accepted == 1


@pytest.mark.parametrize("unsendable", ["half a pair: \ud800", 2**70, {1}])
async def test_an_unserializable_request_fails_alone(unsendable: Any) -> None:
    """Other users of the client are unaffected, whether or not it is connected yet."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for _ in range(2):
            with pytest.raises(Malformed):
                await client.request("put", [unsendable, b""])
            with pytest.raises(Malformed):
                await client.request("get", [unsendable])
            async with client.subscribe("t.>", unsendable) as events:
                with pytest.raises(Malformed):
                    await anext(events)
        assert await client.put("k", b"1") == 1
        assert cluster.listeners[0].accepted == 1


async def test_a_client_can_be_opened_in_a_cancelled_scope() -> None:
    """The block is cancelled, and the client's shielded tasks end with it."""
    with trio.move_on_after(0) as scope:
        async with open_trio_client("127.0.0.1:1"):
            await trio.sleep_forever()
    assert scope.cancelled_caught


async def test_a_cancelled_request_does_not_affect_others() -> None:
    """Its late response is discarded."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        with trio.move_on_after(0.02) as scope:
            await client.put("k", b"1")
        assert scope.cancelled_caught
        cluster.node.release()
        assert await client.put("k", b"2") == 3


async def test_closing_fails_all_pending_requests() -> None:
    """A sent request has an unknown outcome, an unsent one fails definitely, and new ones are
    refused."""
    sent: list[Any] = []
    unsent: list[Any] = []
    async with cluster_of(1) as cluster:
        async with client_of(cluster, ClientOptions(mutations_in_flight_max=1)) as client:
            await client.put("k", b"0")
            cluster.node.held = True
            client.request_nowait("put", ["k", b"1", None, None], sent.append)
            client.request_nowait("put", ["k", b"2", None, None], unsent.append)
            await until(lambda: cluster.node.waiting == 1)
        with pytest.raises(Closed):
            await client.get("k")
    assert isinstance(sent[0], ConnectionLost)
    assert isinstance(unsent[0], Closed)


async def test_a_client_needs_an_endpoint() -> None:
    """An empty list is a programming error."""
    with pytest.raises(ValueError, match="at least one endpoint"):
        async with open_trio_client([]):
            pass
