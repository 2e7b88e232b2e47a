"""The Python client under faults: which requests it retries, and what each error guarantees."""

import socket
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from cluster.core.net.network import TcpNetwork
from cluster.core.server import Server, ServerLimits
from tests.cluster.certificates import CertificateAuthority
from tests.cluster.client_cluster import (
    LONG_BACKOFF,
    QUICK,
    Cluster,
    cluster_of,
    expire_sessions,
    outcome_of,
)
from tests.cluster.fake_node import FakeNode
from tests.harness.job_workers import open_relay
from tests.harness.waiting import TIMEOUT_S, until
from tests.tremula.client.connection.paced_drivers import DRIVERS, open_driven_client
from tremula.client import ClientOptions, TrioClient
from tremula.client.connection import dispatcher
from tremula.client.connection.call import (
    REQUEST_TOO_OLD,
    RESULT_FORGOTTEN,
    ClientCall,
    NextStep,
    after_error,
)
from tremula.client.connection.connector import parse_endpoints
from tremula.errors import (
    ConnectionLost,
    DefiniteError,
    DiskFull,
    LeaderChanged,
    LimitExceeded,
    Malformed,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    RetryRefused,
    Timeout,
    TremulaError,
    Unreachable,
    VersionMismatch,
)
from tremula.net.dialer import Session
from tremula.values.units import as_duration

pytestmark = pytest.mark.idle_clock


@pytest.fixture(params=DRIVERS)
def driver(request: pytest.FixtureRequest) -> str:
    """Run a test with each driver."""
    return request.param


def client_of(
    driver: str, cluster: Cluster, options: ClientOptions = QUICK
) -> AbstractAsyncContextManager[TrioClient]:
    return open_driven_client(driver, cluster.endpoints, options)


def start_put(client: TrioClient, timeout_ms: int) -> list[Any]:
    """Start a write, and return the list that will have its outcome."""
    outcomes: list[Any] = []

    async def put() -> None:
        outcomes.append(await outcome_of(client, "put", "k", b"1", timeout=f"{timeout_ms}ms"))

    client.nursery.start_soon(put)
    return outcomes


async def test_a_cut_connection_repeats_and_applies_once(driver: str) -> None:
    """A write whose response was lost is retried with the same sequence number and gets its first
    result."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("warm", b"")
        async with trio.open_nursery() as nursery:
            cluster.node.held = True
            results: list[int] = []

            async def write(key: str) -> None:
                results.append(await client.put(key, b"v"))

            for number in range(10):
                nursery.start_soon(write, f"k{number}")
            await until(lambda: cluster.node.waiting == 10)
            cluster.cut()
            await until(lambda: cluster.node.waiting == 20)
            cluster.node.release()
        assert sorted(results) == list(range(2, 12))
        assert cluster.node.machine.revision == 11
        assert cluster.node.machine.duplicates == 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_random_faults_apply_nothing_twice(driver: str, seed: int) -> None:
    """Under disconnects, elections, lost entries and timeouts, an acknowledged write applies once,
    one with an unknown outcome at most once, and one with a definite error never."""
    random = Random(seed)
    acknowledged: set[str] = set()
    refused: set[str] = set()
    async with cluster_of(3) as cluster, client_of(driver, cluster) as client:

        async def write(worker: int) -> None:
            for number in range(25):
                key = f"{worker}/{number}"
                try:
                    await client.put(key, b"v", timeout=as_duration(random.choice((15, 5_000))))
                except DefiniteError:
                    refused.add(key)
                except OutcomeUnknown:
                    pass
                else:
                    acknowledged.add(key)

        async def break_things() -> None:
            while True:
                await trio.sleep(random.random() * 0.01)
                fault = random.randrange(4)
                if fault == 0:
                    cluster.cut()
                elif fault == 1:
                    cluster.node.leader = random.choice((None, "a", "b"))
                elif fault == 2:
                    cluster.node.lose_waiting()
                else:
                    cluster.node.held = not cluster.node.held
                    cluster.node.wake()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(break_things)
            async with trio.open_nursery() as workers:
                for worker in range(16):
                    workers.start_soon(write, worker)
            nursery.cancel_scope.cancel()
        cluster.node.leader = "a"
        cluster.node.release()
        await client.put("last", b"")  # all earlier writes are applied by now
        rows = {entry.key: entry.version for entry in (await client.range("")).entries}
    assert set(rows.values()) == {1}
    assert acknowledged <= rows.keys()
    assert not refused & rows.keys()
    assert len(acknowledged) > 100


async def test_another_node_takes_over(driver: str) -> None:
    """When a node goes away for good, the next endpoint serves, and nothing is applied twice."""
    async with cluster_of(3) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        assert cluster.connection_counts == [1, 0, 0]
        cluster.listeners[0].close()
        cluster.cut()
        assert await client.put("k", b"1") == 2
        assert cluster.connection_counts == [0, 1, 0]


async def test_the_client_leaves_a_stopping_node(driver: str) -> None:
    """Clients of a stopping node move to another node without an error."""
    async with cluster_of(2) as cluster, client_of(driver, cluster) as client:
        subscription = client.subscribe("t") if driver == "trio" else None
        await client.put("k", b"0")
        await cluster.servers[0].drain(TIMEOUT_S)
        await client.publish("t", b"")
        assert subscription is None or (await anext(subscription)).topic == "t"
        assert cluster.connection_counts == [0, 1]


async def test_the_client_leaves_a_silent_node(driver: str) -> None:
    """If a node stops responding after the greeting, the request succeeds on another node."""

    async def greet_and_fall_silent(session: Session) -> None:
        await session.receive()
        session.send_nowait(b"\x93\xa7tremula\x01\x80")
        while await session.receive():
            pass

    async with cluster_of(1) as cluster, trio.open_nursery() as nursery:
        silent = await cluster.network.serve("127.0.0.1", 0, None, greet_and_fall_silent, nursery)
        cluster.listeners.insert(0, silent)
        async with client_of(driver, cluster) as client:
            assert await client.put("k", b"v") == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("has_tls", [False, True])
async def test_the_first_call_passes_endpoints_that_never_greet(
    driver: str, has_tls: bool, tmp_path: Path
) -> None:
    """They accept connections, as a stopped process does. Those connections are closed again."""
    authority = CertificateAuthority(tmp_path, "ours")
    server_tls = authority.server_context("a") if has_tls else None
    tls = authority.client_context("x") if has_tls else None
    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        async with trio.open_nursery() as nursery:
            node = FakeNode()
            nursery.start_soon(node.run)
            healthy = await nursery.start(
                Server(node).run, TcpNetwork(nursery), "127.0.0.1", 0, server_tls
            )
            endpoints = [each.getsockname() for each in (silent, refusing, silent)]
            endpoints.append(("127.0.0.1", healthy.port))
            async with open_driven_client(driver, endpoints, ClientOptions(), tls) as client:
                await trio.sleep(0.005)  # the attempt may begin before the call
                assert await client.put("k", b"v", timeout="150ms") == 1
                assert client.dispatcher.connector.affinity.endpoint == endpoints[-1]
                with silent.accept()[0] as abandoned:
                    abandoned.settimeout(TIMEOUT_S)
                    while abandoned.recv(4096):
                        pass
            nursery.cancel_scope.cancel()


async def test_a_slow_endpoint_is_not_given_up_for_a_silent_one(driver: str) -> None:
    """It greets after the other one was dialled."""
    async with cluster_of(1) as cluster, trio.open_nursery() as nursery:

        async def serve_late(session: Session) -> None:
            await trio.sleep(0.1)
            await cluster.servers[0].serve_connection(session)

        slow = await cluster.network.serve("127.0.0.1", 0, None, serve_late, nursery)
        with socket.create_server(("127.0.0.1", 0)) as silent:
            endpoints = [("127.0.0.1", slow.port), silent.getsockname()]
            async with open_driven_client(driver, endpoints, ClientOptions()) as client:
                assert await client.put("k", b"v", timeout="180ms") == 1
        nursery.cancel_scope.cancel()


async def test_an_idle_link_stays_open(driver: str) -> None:
    """Silence counts only while a response is due, and pings keep a waiting request's link open."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.get("k")
        await trio.sleep(2 * QUICK.silence_s_max)
        cluster.node.held = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.request, "member.add", ["d", "x:1"])
            nursery.start_soon(client.get, "k")
            await trio.sleep(2 * QUICK.silence_s_max)
            cluster.node.release()
        assert cluster.listeners[0].accepted == 1


async def test_no_leader_is_waited_out(driver: str) -> None:
    """A request waits through an election and is applied once."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.leader = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, "k", b"1")
            nursery.start_soon(client.get, "k")
            await until(lambda: cluster.node.request_count > 8)
            cluster.node.leader = "a"
        assert cluster.node.machine.revision == 2


async def test_no_leader_until_the_timeout_is_definite(driver: str) -> None:
    """Every attempt was refused, so the write did not happen."""
    async with cluster_of(1) as cluster, client_of(driver, cluster, LONG_BACKOFF) as client:
        await client.put("k", b"0")
        cluster.node.leader = None
        with pytest.raises(NoLeader):
            await client.put("k", b"1", timeout="50ms")
        with pytest.raises(NoLeader):
            await client.get("k", timeout="50ms")


async def test_no_leader_for_the_session_is_definite_too(driver: str) -> None:
    """A first write that never got a session was never sent."""
    async with cluster_of(1) as cluster, client_of(driver, cluster, LONG_BACKOFF) as client:
        cluster.node.leader = None
        with pytest.raises(NoLeader):
            await client.put("k", b"1", timeout="50ms")
        cluster.node.leader = "a"
        assert await client.put("k", b"2") == 1


async def test_the_client_leaves_a_node_without_a_leader(driver: str) -> None:
    """A partitioned node only refuses requests, so the client tries another endpoint."""
    async with cluster_of(2) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.leader = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, "k", b"1")
            await until(lambda: cluster.connection_counts == [0, 1])
            cluster.node.leader = "a"


async def test_a_timeout_after_sending_is_an_unknown_outcome(driver: str) -> None:
    """The write may still happen, and here it does."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        with pytest.raises(Timeout) as raised:
            await client.put("k", b"1", timeout="30ms")
        assert isinstance(raised.value, OutcomeUnknown)
        cluster.node.release()
        await until(lambda: cluster.node.machine.revision == 2)
        assert await client.put("k", b"2") == 3


async def test_a_lost_response_is_an_unknown_outcome(driver: str) -> None:
    """A write that was sent, and could not be sent again before its timeout, may have happened."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        outcomes = start_put(client, timeout_ms=60)
        await until(lambda: cluster.node.waiting == 1)
        cluster.listeners[0].close()
        cluster.cut()
        await until(lambda: bool(outcomes))
        assert isinstance(outcomes[0], Timeout)
        cluster.node.release()
        await until(lambda: cluster.node.machine.revision == 2)


async def test_a_refusal_after_a_leader_change_stays_unknown(driver: str) -> None:
    """`no_leader` is definite about its own attempt only, not about the one before it."""
    options = replace(LONG_BACKOFF, backoff_s=0.03)
    async with cluster_of(1) as cluster, client_of(driver, cluster, options) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        outcomes = start_put(client, timeout_ms=100)
        await until(lambda: cluster.node.waiting == 1)
        cluster.node.leader = None
        cluster.node.lose_waiting()
        await until(lambda: bool(outcomes))
        assert isinstance(outcomes[0], OutcomeUnknown)


async def test_an_attempt_that_takes_too_long_is_repeated(driver: str) -> None:
    """The node's timeout for one attempt does not end the request."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, "k", b"1")
            await until(lambda: cluster.servers[0].counts.get("timeouts"))
            cluster.node.release()
        assert cluster.node.machine.revision == 2


async def test_an_unreachable_cluster_is_a_definite_error(driver: str) -> None:
    """Without a connection nothing was sent. The error includes the last connection error."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.listeners[0].close()
        cluster.cut()
        await until(lambda: client.node is None)
        with pytest.raises(Unreachable) as raised:
            await client.put("k", b"1", timeout="50ms")
        assert "Connection refused" in raised.value.detail
        assert isinstance(raised.value, DefiniteError)


async def until_reads_fail(client: TrioClient, error: type[Exception], text: str) -> None:
    """Wait for an error that comes from a handshake, which may outlast the first requests."""

    async def has_failed() -> bool:
        with pytest.raises((Unreachable, error)) as caught:
            await client.get("k", timeout="100ms")
        return isinstance(caught.value, error) and text in str(caught.value)

    await until(has_failed, f"{error.__name__}: {text}")


async def test_a_full_node_is_not_reported_as_unreachable(driver: str) -> None:
    """The client reports the connection limit, even if another endpoint is down."""
    async with cluster_of(2, ServerLimits(connections_max=1)) as cluster:
        cluster.listeners[1].close()
        async with client_of(driver, cluster) as first:
            await first.put("k", b"1")
            async with client_of(driver, cluster) as second:
                await until_reads_fail(second, Overloaded, "list of clients is full")


async def test_a_lost_connection_during_administration_is_unknown(driver: str) -> None:
    """A non-idempotent request is not retried."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        asked: list[str] = []
        outcomes: list[Any] = []

        async def never(request: str, name: str, *more: object) -> None:
            asked.append(request)
            await trio.sleep_forever()

        cluster.node.administer = never  # type: ignore[assignment,method-assign]

        async def ask() -> None:
            outcomes.append(await outcome_of(client, "member.promote", "d"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await until(lambda: bool(asked))
            cluster.cut()
        assert isinstance(outcomes[0], ConnectionLost)
        assert asked == ["promote"]


async def test_an_expired_session_is_replaced(driver: str) -> None:
    """A client that was idle for longer than its session opens a new one."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        await expire_sessions(cluster.node)
        assert cluster.node.machine.sessions_count == 0
        assert await client.put("k", b"1") == 2
        assert cluster.node.machine.sessions_count == 1


async def test_an_idle_link_that_a_firewall_dropped_is_replaced(
    driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session has expired too, so a write that was sent on that link could not be retried."""
    monkeypatch.setattr(dispatcher, "IDLE_S", 0.05)
    async with (
        cluster_of(1) as cluster,
        open_relay(cluster.endpoints) as firewall,
        open_driven_client(driver, parse_endpoints(firewall.endpoint), QUICK) as client,
    ):
        await client.put("k", b"0")
        firewall.drop_silently()
        await expire_sessions(cluster.node)
        await trio.sleep(2 * dispatcher.IDLE_S)
        assert await client.put("k", b"1") == 2


async def test_calls_with_short_timeouts_leave_a_dead_link(driver: str) -> None:
    """None of them waits for as long as a node may be silent."""
    async with (
        cluster_of(1) as cluster,
        open_relay(cluster.endpoints) as firewall,
        open_driven_client(driver, parse_endpoints(firewall.endpoint), QUICK) as client,
    ):
        await client.put("k", b"0")
        firewall.drop_silently()
        outcomes = [await outcome_of(client, "count", "", "", timeout="40ms") for _ in range(10)]
        assert isinstance(outcomes[0], Timeout)
        assert outcomes[-1] == 1


async def test_a_retry_into_an_expired_session_is_unknown(driver: str) -> None:
    """The first attempt may have happened: the refusal of the second says nothing about it."""
    async with cluster_of(1) as cluster, client_of(driver, cluster) as client:
        await client.put("k", b"0")
        cluster.node.held = True
        outcomes: list[Any] = []

        async def write() -> None:
            outcomes.append(await outcome_of(client, "put", "k", b"1", None, None))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await until(lambda: cluster.node.waiting == 1)
            cluster.listeners[0].close()
            cluster.cut()
            cluster.node.drop_waiting()
            cluster.node.release()
            await expire_sessions(cluster.node)
            cluster.listeners[0] = await cluster.network.serve(
                *cluster.endpoints[0], None, cluster.servers[0].serve_connection, nursery
            )
            await until(lambda: bool(outcomes))
            nursery.cancel_scope.cancel()
        assert isinstance(outcomes[0], RetryRefused)
        assert isinstance(outcomes[0], OutcomeUnknown)
        assert outcomes[0].reason == "session_expired"


@pytest.mark.slow
async def test_an_untrusted_ca_is_reported(driver: str, tmp_path: Path) -> None:
    """A client that does not trust the node's certificate reports that and sends nothing."""
    ours, theirs = CertificateAuthority(tmp_path, "ours"), CertificateAuthority(tmp_path, "theirs")
    async with trio.open_nursery() as nursery:
        server = Server(FakeNode())
        listener = await nursery.start(
            server.run, TcpNetwork(nursery), "127.0.0.1", 0, ours.server_context("a")
        )
        async with open_driven_client(
            driver, [("127.0.0.1", listener.port)], tls=theirs.client_context("x"), options=QUICK
        ) as client:
            await until_reads_fail(client, Unreachable, "signed by an unknown CA")
        nursery.cancel_scope.cancel()


async def test_another_service_on_the_port_is_reported(driver: str) -> None:
    """The error distinguishes another kind of server from a closed port."""

    async def shout(session: Session) -> None:
        session.send_nowait(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await session.receive()

    async with trio.open_nursery() as nursery:
        listener = await TcpNetwork(nursery).serve("127.0.0.1", 0, None, shout, nursery)
        async with open_driven_client(
            driver, [("127.0.0.1", listener.port)], options=QUICK
        ) as client:
            await until_reads_fail(client, Unreachable, "not a Tremula node")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("name", "maybe_happened", "error", "expected", "finished_with"),
    [
        ("get", False, NoLeader(), NextStep.RETRY, NoLeader),
        ("get", True, LeaderChanged(), NextStep.RETRY, LeaderChanged),
        ("get", True, Malformed("x"), NextStep.FINISH, Malformed),
        ("put", False, Overloaded("x"), NextStep.RETRY, Overloaded),
        ("put", True, Timeout(1), NextStep.RETRY, Timeout),
        ("put", True, Rejected("revision_mismatch"), NextStep.FINISH, Rejected),
        ("put", False, Rejected("session_expired"), NextStep.RENEW_SESSION, Rejected),
        ("put", True, Rejected("session_expired"), NextStep.FINISH, RetryRefused),
        ("put", False, Rejected(REQUEST_TOO_OLD), NextStep.RENEW_SEQ, Rejected),
        ("put", True, Rejected(REQUEST_TOO_OLD), NextStep.FINISH, RetryRefused),
        ("put", False, Rejected(RESULT_FORGOTTEN), NextStep.FINISH, RetryRefused),
        ("put", False, DiskFull(["a"]), NextStep.FINISH, DiskFull),
        ("put", True, DiskFull(["a"]), NextStep.RETRY, DiskFull),
        ("put", False, LimitExceeded("x", 1), NextStep.FINISH, LimitExceeded),
        ("put", True, LimitExceeded("x", 1), NextStep.FINISH, RetryRefused),
        ("put", True, VersionMismatch([1], [2]), NextStep.FINISH, RetryRefused),
        ("member.add", False, NoLeader(), NextStep.RETRY, NoLeader),
        ("member.add", False, Timeout(1), NextStep.FINISH, Timeout),
        ("hooks.trigger", False, LeaderChanged(), NextStep.FINISH, LeaderChanged),
    ],
)  # fmt: skip
def test_the_next_step_after_each_error(
    name: str, maybe_happened: bool, error: TremulaError, expected: NextStep, finished_with: type
) -> None:
    """The next step depends on the error, the kind of request, and whether it may have applied."""
    call = ClientCall(name, [], lambda result: None, 1_000, 1.0, None)
    call.maybe_happened = maybe_happened
    then, final = after_error(call, error)
    assert then is expected
    assert type(final) is finished_with
