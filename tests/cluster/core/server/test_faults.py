"""Tests that a bug in a request handler fails only that request, and the node keeps running."""

from typing import Any

import msgpack
import pytest

from cluster.core.machine.corruption import CorruptState
from cluster.core.server import dispatch as server_dispatch
from cluster.core.server.fetching import Fetches
from cluster.core.server.request_reply import ReplyWaiters
from cluster.core.server.streams import SubscriptionStream
from tests.cluster.served_node import ERROR, OK, served

pytestmark = pytest.mark.idle_clock


class Bug(Exception):
    """An exception that no code expects."""


def broken(*_: object) -> object:
    raise Bug


@pytest.mark.parametrize(
    ("name", "args", "kind"),
    [
        ("status", [], "node_fault"),
        ("whoami", [], "node_fault"),
        ("members", [], "node_fault"),
        ("range", ["a"], "node_fault"),
        ("count", ["a"], "node_fault"),
        ("job.wait", ["q", 1], "node_fault"),
        ("subscribe", ["a", "latest", 1], "node_fault"),
        ("reply.wait", [1], "node_fault"),
        ("webhook.create", [{}], "action_fault"),
    ],
)
async def test_a_bug_in_any_kind_of_request_is_reported_logged_and_counted(
    monkeypatch: pytest.MonkeyPatch, name: str, args: list[Any], kind: str
) -> None:
    """The outcome of an action is unknown: it may have changed something first."""
    async with served() as port:
        client = await port.open()
        monkeypatch.setattr(server_dispatch, "function_of", lambda row: broken)
        status, error = await client.request(1, name, *args)
        assert (status, error[0], error[1]) == (ERROR, int(kind == "action_fault"), kind)
        assert error[3] == {"request": name}
        monkeypatch.undo()
        assert await client.request(2, "ping") == [OK, None]
        assert port.count("faults") == 1
        assert port.node.reported == [("fault", name, "")]


SERIES = ["series", ["put", msgpack.packb([["k", b""]])], [1, 1, 5_000]]


@pytest.mark.parametrize(
    ("owner", "function", "request_"),
    [
        (SubscriptionStream, "send_bookmark", ["subscribe", ["a", "latest", 1], None]),
        (SubscriptionStream, "pump", ["subscribe", ["a", "latest", 1], None]),
        (ReplyWaiters, "wait", ["reply.wait", [1], None]),
        (Fetches, "_response", ["group.fetch", ["g", "m", 1, 1], None]),
        (None, "submit", ["put", ["k", b""], None]),
        (None, "submit", SERIES),
    ],
)
async def test_a_bug_after_the_start_of_a_request_is_contained_too(
    monkeypatch: pytest.MonkeyPatch, owner: type | None, function: str, request_: list[Any]
) -> None:
    """Streams, waits and fetches get their responses from other tasks, including the Raft
    engine's."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "group.define", "g", "a", 1, "latest", 1, {"mode": "competing"})
        await client.request(2, "group.join", "g", "m", 60_000)
        monkeypatch.setattr(owner or port.node, function, broken)
        client.send([3, *request_])
        while (response := await client.receive())[1] != ERROR:
            pass
        assert response[2][1] in ("node_fault", "action_fault")
        assert await client.request(4, "ping") == [OK, None]
        assert port.count("faults") == 1


async def test_a_result_that_cannot_be_encoded_is_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    """An integer beyond 64 bits is one example."""
    async with served() as port:
        monkeypatch.setattr(port.node, "status", lambda: 2**64)
        status, error = await (await port.open()).request(1, "status")
        assert (status, error[1]) == (ERROR, "node_fault")


async def test_a_corrupt_state_still_stops_the_node() -> None:
    """The node must not keep serving from a corrupt state."""
    async with served() as port:
        with pytest.raises(CorruptState):
            port.server.contain_fault("get", CorruptState("state.db", "a page is torn"))


async def test_a_bug_between_requests_closes_only_that_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Other connections are unaffected, and the client can reconnect."""
    async with served() as port:
        client, other = await port.open(), await port.open()
        monkeypatch.setattr(port.node, "start_requests", broken)
        client.send([1, "put", ["k", b""], None])
        while await client.receive() is not None:
            pass
        monkeypatch.undo()
        assert await other.request(1, "ping") == [OK, None]
        assert port.count("faults") == 1


@pytest.mark.parametrize(("first_id", "first_seq"), [(2**64 - 1, 1), (1, 2**64 - 1)])
async def test_a_series_cannot_count_past_the_largest_integer(
    first_id: int, first_seq: int
) -> None:
    """The later requests of the series could be neither logged nor responded to."""
    async with served() as port:
        client = await port.open()
        calls = msgpack.packb([["k", b""]] * 2)
        client.send([first_id, "series", ["put", calls], [1, first_seq, 5_000]])
        request_id, _, error = await client.receive()
        assert (request_id, error[1], port.count("faults")) == (0, "malformed", 0)
