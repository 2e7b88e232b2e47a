"""Tests for requests at the client port, over loopback with the real state machine and no Raft."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cluster.core.server import Server
from cluster.core.server import dispatch as server_dispatch
from tests.cluster.certificates import CertificateAuthority
from tests.cluster.fake_node import FakeNode
from tests.cluster.served_node import ERROR, NO_SESSION, OK, served
from tests.harness.waiting import until
from tremula.requests import REQUESTS
from tremula.runtime.tasks.callback_result import await_callback

pytestmark = pytest.mark.idle_clock

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


async def test_requests_may_come_with_the_greeting() -> None:
    """Requests sent right after the greeting are served, which saves a round trip."""
    async with served() as port:
        client = await port.connect()
        client.send(["tremula", [1], {}], [1, "ping", [], None], [2, "get", ["k"], None])
        assert (await client.receive())[:2] == ["tremula", 1]
        assert [await client.receive() for _ in range(2)] == [[1, 0, None], [2, 0, None]]


async def test_the_greeting_names_the_node() -> None:
    """The greeting identifies the node and gives the limits that the client must respect."""
    async with served() as port:
        client = await port.connect()
        magic, version, details = await client.greet()
        assert (magic, version) == ("tremula", 1)
        assert details["node"] == "a"
        assert details["cluster_id"] == "test-cluster"
        assert details["leader"] == "a"
        assert details["request_bytes_max"] == port.server.limits.request_bytes_max


@pytest.mark.parametrize(
    ("details", "kind"),
    [
        ({"client": "tremula-python/0.8.0"}, "unauthorized"),
        ({"client": "tremula-python/0.8.0", "for_others": True}, "other_definite"),
        ({"client": "tremula-python/0.9.0"}, None),
        ({"client": "tremula-python/0.10.0"}, None),
        ({"client": "tremula-python/1.0"}, None),
        ({"client": "tremula-go/0.1"}, None),
        ({"client": 7}, None),
    ],
)
async def test_only_our_clients_before_0_9_are_refused(
    details: dict[str, object], kind: str | None
) -> None:
    """A gateway gets an error that makes it unready, and not one about its caller's token."""
    async with served() as port:
        client = await port.connect()
        client.send(["tremula", [1], details])
        _, version, body = await client.receive()
    assert (None if version else body[1]) == kind
    assert version or "upgrade its package" in body[2]


async def test_write_read_delete() -> None:
    """Each change to a key returns its revision."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "put", "k", b"one", None, None, meta=NO_SESSION) == [OK, 1]
        assert await client.request(2, "put", "k", b"two", None, 1, meta=NO_SESSION) == [OK, 2]
        assert await client.request(3, "get", "k") == [OK, ["k", b"two", 1, 2, 2, None]]
        assert await client.request(4, "delete", "k", None, meta=NO_SESSION) == [OK, 3]
        assert await client.request(5, "get", "k") == [OK, None]


async def test_a_rejection_is_a_definite_error_with_its_reason() -> None:
    """The state machine's refusal arrives with outcome 0, reason and detail."""
    async with served() as port:
        client = await port.open()
        status, error = await client.request(1, "put", "k", b"v", None, 7, meta=NO_SESSION)
        assert status == ERROR
        outcome, kind, message, fields = error
        assert (outcome, kind, fields["reason"]) == (0, "rejected", "revision_mismatch")
        assert "expected 7" in message


async def test_ranges_come_in_pages() -> None:
    """A page says whether there is more and at which revision it was read."""
    async with served() as port:
        client = await port.open()
        puts = [["put", f"k{i}", b"v", None, None] for i in range(5)]
        assert await client.request(1, "batch", puts, meta=NO_SESSION) == [OK, [1, 5]]
        rows, more, revision = (await client.request(2, "range", "k", "l", 2, None, True))[1]
        assert [row[:2] for row in rows] == [["k0", None], ["k1", None]]
        assert (more, revision) == (True, 5)
        rows, more, _ = (await client.request(3, "range", "k", "l", 9, "k1"))[1]
        assert [row[0] for row in rows] == ["k2", "k3", "k4"]
        assert not more
        assert await client.request(4, "count", "k", "l") == [OK, 5]
        assert await client.request(5, "range", "k3", None) == [
            OK,
            [[["k3", b"v", 4, 4, 1, None]], False, 5],
        ]


async def test_local_reads_need_no_leader() -> None:
    """A local read is served from this node's state, even without a leader."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "put", "k", b"v", None, None, meta=NO_SESSION)
        port.node.leader = None
        assert (await client.request(2, "get", "k", "local"))[1][1] == b"v"
        assert (await client.request(3, "count", "", "", "local"))[1] == 1
        assert port.node.barriers == 0
        status, error = await client.request(4, "get", "k")
        assert (status, error[:2]) == (ERROR, [0, "no_leader"])
        assert port.node.barriers == 1


async def test_one_chunk_is_one_entry_one_barrier_and_one_write() -> None:
    """Pipelined requests cost the engine one step, whatever their number."""
    async with served() as port:
        client = await port.open()
        puts = [[i, "put", [f"k{i}", b"v", None, None], NO_SESSION] for i in range(1, 33)]
        gets = [[i, "get", ["k1"], None] for i in range(33, 65)]
        client.send(*puts, *gets)
        responses = [await client.receive() for _ in range(64)]
        assert sorted(response[0] for response in responses) == list(range(1, 65))
        assert all(response[1] == OK for response in responses)
        assert port.node.ticks == 1
        assert port.node.barriers == 1
        assert port.node.operations == 32


async def test_a_retry_applies_once() -> None:
    """The same (client_id, seq) gets the stored result, even on another connection."""
    async with served() as port:
        client = await port.open()
        status, client_id = await client.request(1, "session.open")
        assert status == OK
        request: tuple[str, Any, Any, Any, Any] = ("put", "k", b"v", None, None)
        first = await client.request(2, *request, meta=[client_id, 1, 5_000])
        again = await (await port.open()).request(1, *request, meta=[client_id, 1, 5_000])
        assert first == again == [OK, 1]
        assert port.node.machine.revision == 1


async def test_events_carry_actor_and_trace() -> None:
    """The event records the anonymous actor and the request's trace."""
    async with served() as port:
        client = await port.open()
        meta = [0, 0, None, "order-7", 3, 2, TRACEPARENT]
        await client.request(1, "publish", "orders.created", "o7", b"{}", None, None, meta=meta)
        (event,), following, newest = (await client.request(2, "events.read", 1))[1]
        assert event[:3] == [1, "orders.created", "o7"]
        assert event[4:9] == ["anonymous", "order-7", 3, 2, TRACEPARENT]
        assert (following, newest) == (2, 1)


async def test_reading_the_log_filters_and_advances() -> None:
    """A page without matches still advances.

    The log ends when the next revision passes the newest.
    """
    async with served() as port:
        client = await port.open()
        batch = [[f"t.{i % 2}", None, b"", None, None] for i in range(6)]
        assert await client.request(1, "publish_batch", batch, meta=NO_SESSION) == [OK, [1, 6]]
        events, following, newest = (await client.request(2, "events.read", 1, "t.1", 1))[1]
        assert (events, following, newest) == ([], 2, 6)
        events, following, _ = (await client.request(3, "events.read", 2, "t.1"))[1]
        assert [event[0] for event in events] == [2, 4, 6]
        assert following == 7


@pytest.mark.parametrize(
    ("request_", "kind"),
    [
        (["puts", []], "unknown_request"),
        (["kv.expire", [1, 1]], "unknown_request"),
        (["get", []], "malformed"),
        (["get", [b"k"]], "malformed"),
        (["get", ["k", "stale"]], "malformed"),
        (["range", ["a", 5]], "malformed"),
        (["range", ["a", "b", -1]], "malformed"),
        (["range", ["a", "b", 1, None, True, "local", 1]], "malformed"),
        (["subscribe", ["a..b", "latest", 1]], "malformed"),
        (["subscribe", ["a", "newest", 1]], "malformed"),
        (["subscribe", ["a", 0, 1]], "malformed"),
        (["subscribe", ["a", 1]], "malformed"),
        (["events.read", [1, "*x"]], "malformed"),
        (["member.add", ["d"]], "malformed"),
        (["batch", [[["put", "k", b"", None, None]] * 1_001]], "limit_exceeded"),
        (["put", ["", b"", None, None]], "rejected"),
    ],
    ids=lambda item: item if isinstance(item, str) else repr(item)[:40],
)
async def test_invalid_requests_have_named_errors(request_: list[Any], kind: str) -> None:
    """An invalid request gets a definite error, and the connection stays open."""
    async with served() as port:
        client = await port.open()
        name, args = request_
        status, error = await client.request(1, name, *args)
        assert (status, error[0], error[1]) == (ERROR, 0, kind)
        assert await client.request(2, "ping") == [OK, None]


async def test_a_misspelt_request_gets_a_hint() -> None:
    """The error contains the closest request name."""
    async with served() as port:
        client = await port.open()
        error = (await client.request(1, "subscribr"))[1]
        assert error[3] == {"name": "subscribr", "nearest": "subscribe"}


async def test_the_certificate_names_the_actor(tmp_path: Path) -> None:
    """With TLS, the certificate's common name is the actor of the client's writes."""
    authority = CertificateAuthority(tmp_path, "authority")
    async with served(None, authority.server_context("a"), True) as port:
        client = await port.connect(authority.client_context("alice"))
        await client.greet()
        await client.request(1, "put", "k", b"v", None, None, meta=NO_SESSION)
        (event,), _, _ = (await client.request(2, "events.read", 1))[1]
        assert event[1] == "hooks.kv.write_committed"
        assert event[4] == "alice"


async def test_administration_goes_to_the_node() -> None:
    """Member and leader requests arrive with their arguments."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "member.add", "d", "127.0.0.1:9")
        await client.request(2, "member.promote", "d")
        await client.request(3, "member.remove", "d")
        await client.request(4, "leader.transfer")
        await client.request(5, "leader.transfer", "b")
        assert port.node.calls == [
            ("add", "d", "127.0.0.1:9", None),
            ("promote", "d", "", None),
            ("remove", "d", "", None),
            ("transfer", None, "", None),
            ("transfer", "b", "", None),
        ]
        assert (await client.request(6, "status"))[1]["leader"] == "a"
        assert (await client.request(7, "members"))[1] == port.node.machine.members
        refused = await client.request(8, "member.add", "d", "127.0.0.1:9", "")
        assert "a reason of 1 to 256 bytes" in str(refused)
        await client.request(9, "member.add", "d", "127.0.0.1:9", "the third died")
        assert port.node.reported[-1][1:] == ("member.add", "d: the third died")


def test_no_request_has_to_load_code(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that is out of file descriptors can still serve a request type for the first time."""
    server_dispatch.function_of.cache_clear()
    Server(FakeNode())
    monkeypatch.setattr(server_dispatch, "resolve_name", None)
    assert all(map(server_dispatch.function_of, REQUESTS.values()))


async def test_a_slow_action_does_not_block_the_connection() -> None:
    """The connection serves other requests while an action is running."""
    waiting: list[Callable[[object], None]] = []
    async with served() as port:
        port.node.administer = lambda *_: await_callback(waiting.append)  # type: ignore[method-assign]
        client = await port.open()
        client.send([1, "member.promote", ["d"], None])
        await until(lambda: bool(waiting))
        assert await client.request(2, "ping") == [OK, None]
        waiting[0]("finally")
        assert await client.receive() == [1, OK, "finally"]
