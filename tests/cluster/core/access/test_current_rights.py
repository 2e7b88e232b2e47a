"""Permissions are checked against the state that serves a request, not the state on arrival."""

from typing import Any

import msgpack
import pytest

from cluster.core.machine.access import secrets
from cluster.core.machine.operations import pack
from tests.cluster.raw_client import RawClient
from tests.cluster.served_node import BOOKMARK, ERROR, OK, Port, served
from tests.harness.waiting import until

pytestmark = pytest.mark.idle_clock

TOKEN = secrets.generate_token(bytes)


def commit_elsewhere(port: Port, name: str, *args: Any) -> None:
    """Queue an operation that the lagging node will apply before any later request."""
    port.node.held = True
    port.node.submit(pack(0, 0, name, list(args), "test"), lambda result: None)


def create(port: Port, *grants: str, name: str = "t", token: str = TOKEN) -> None:
    presented = secrets.parse_token(token)
    assert presented is not None
    commit_elsewhere(port, "access.create", name, *presented, list(grants), [], 0)


async def connect(port: Port, *grants: str) -> RawClient:
    create(port, *grants)
    port.node.tick()
    client = await port.connect()
    client.send(["tremula", [1], {"token": TOKEN}])
    assert (await client.receive())[1] == 1
    return client


async def catch_up_with(port: Port, client: RawClient, *request: Any) -> Any:
    """Send a request while the node lags, and return its response."""
    requests_before = port.node.request_count
    client.send([1, *request])
    await until(lambda: port.node.request_count > requests_before)
    port.node.release()
    return await client.receive()


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("get", ["k"]),
        ("range", ["", "z"]),
        ("count", ["", "z"]),
        ("events.read", [1]),
        ("token.list", []),
        ("group.consume", ["g", "m", 1]),
        ("member.promote", ["d"]),
        ("put", ["k", b"v"]),
        ("txn", [[], [["get", "k"]]]),
        ("token.revoke", ["other"]),
        ("series", ["put", msgpack.packb([["k", b"v"]])]),
    ],
)
async def test_a_token_revoked_on_another_node_cannot_read_or_write(
    name: str, args: list[Any]
) -> None:
    """A write gets a retryable error, the connection is closed, and the next one is refused."""
    async with served() as port:
        client = await connect(port, "admin")
        commit_elsewhere(port, "group.define", "g", "a", 1, "latest", 1)
        commit_elsewhere(port, "group.join", "g", "m", 60_000)
        commit_elsewhere(port, "token.revoke", "t")
        _, status, error = await catch_up_with(port, client, name, args, [1, 1, 5_000])
        assert status == ERROR
        assert error[1] in ("unauthorized", "overloaded")
        assert port.node.machine.get("k") is None
        assert port.node.calls == []


async def test_the_first_token_blocks_anonymous_writes_on_a_lagging_node() -> None:
    """Once a token exists, the cluster requires authentication."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "session.open")
        create(port, "admin")
        client.send([2, "put", ["k", b"v"], None])
        await until(lambda: port.node.waiting == 2)
        port.node.release()
        assert (await client.receive())[1] == ERROR
        assert port.node.machine.get("k") is None


async def test_other_tokens_do_not_disturb_a_write() -> None:
    """The fingerprint of a caller's permissions covers only its own row and the roles."""
    async with served() as port:
        client = await connect(port, "keys.write:")
        create(port, "admin", name="other", token=secrets.generate_token(lambda size: b"1" * size))
        assert (await catch_up_with(port, client, "put", ["k", b"v"], None))[1] == OK


@pytest.mark.parametrize("grant", ["leases.use", "leases.manage"])
@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("put", ["k", b"v", None, None, 7]),
        ("txn", [[], [["put", "k", b"v", None, None, 7]]]),
        ("lease.renew", [[7]]),
    ],
)
async def test_a_lease_granted_to_another_owner_meanwhile_counts_as_gone(
    grant: str, name: str, args: list[Any]
) -> None:
    """Only a caller with `leases.manage` can use it."""
    async with served() as port:
        client = await connect(port, grant, "keys.write:k")
        port.node.submit(pack(0, 0, "lease.grant", [3_600_000, 7], "token:t"), lambda result: None)
        port.node.tick()
        commit_elsewhere(port, "lease.revoke", 7)
        commit_elsewhere(port, "lease.grant", 3_600_000, 7)
        _, status, result = await catch_up_with(port, client, name, args, None)
        if name == "lease.renew":
            assert result == ([7] if grant == "leases.use" else [])
        elif grant == "leases.use":
            assert "unknown_lease" in str(result)
        else:
            assert status == OK


async def test_a_grant_added_on_another_node_is_not_refused() -> None:
    """The client is asked to reconnect, which gives it the new permissions."""
    async with served() as port:
        client = await connect(port, "observe")
        commit_elsewhere(port, "access.change", "t", ["keys.read:"])
        _, _, error = await catch_up_with(port, client, "get", ["k"], None)
        assert error[1] == "stopping"
        assert port.node.reported == []


async def test_a_leaderless_node_does_not_reject_a_new_token_as_unknown() -> None:
    """The node cannot know whether the token exists, and the client would stop retrying."""
    async with served() as port:
        port.node.leader = None
        client = await port.connect()
        client.send(["tremula", [1], {"token": TOKEN}])
        assert (await client.receive())[2][1] == "no_leader"


async def test_a_stream_gets_no_event_from_after_the_revocation() -> None:
    """This holds even when the revocation and the event are in the same entry."""
    async with served() as port:
        client = await connect(port, "topics.read:a")
        assert (await client.request(1, "subscribe", "a", "latest", 10))[0] == BOOKMARK
        commit_elsewhere(port, "token.revoke", "t")
        commit_elsewhere(port, "publish", "a", None, b"secret")
        port.node.release()
        while (response := await client.receive()) is not None:
            assert response[1] == BOOKMARK
