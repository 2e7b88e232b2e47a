"""Wire-level tests for consumer groups at the client port, as a third-party client uses them."""

from typing import Any

import pytest

from cluster.core.machine.operations import pack
from cluster.core.server import ServerLimits
from tests.cluster.raw_client import RawClient
from tests.cluster.served_node import (
    BOOKMARK,
    ERROR,
    EVENTS,
    NO_SESSION,
    OK,
    Port,
    parked_fetches,
    served,
)
from tests.harness.waiting import until

pytestmark = pytest.mark.idle_clock

CHANGE = 4


async def prepared(port: Port, mode: str | None = None, events: int = 3) -> RawClient:
    """Return a connection that has defined group "g", joined it as "m" and published events."""
    client = await port.open()
    count = 1 if mode else 2
    define: list[Any] = ["g", "t.>", count, "earliest", 0]
    await client.request(1, "group.define", *define, *([{"mode": mode}] if mode else []))
    assert (await client.request(2, "group.join", "g", "m", 10_000))[0] == OK
    for number in range(events):
        await client.request(3 + number, "publish", "t.a", f"k{number}", b"%d" % number)
    return client


async def test_a_member_receives_its_assignments_first() -> None:
    """The stream sends assignments, then a bookmark, then events with their partitions."""
    async with served() as port:
        client = await prepared(port)
        client.send([10, "group.consume", ["g", "m", 100], None])
        assert [await client.receive() for _ in range(3)] == [
            [10, CHANGE, ["assigned", 0, 1]],
            [10, CHANGE, ["assigned", 1, 2]],
            [10, BOOKMARK, 0],
        ]
        request_id, status, (number, events) = await client.receive()
        assert (request_id, status, number) == (10, EVENTS, 1)
        assert [event[0] for _, _, event in events] == [1, 2, 3]
        assert {(partition, token) for partition, token, _ in events} <= {(0, 1), (1, 2)}
        client.send([0, "cancel", [10], None])
        assert await client.receive() == [10, OK, None]
        assert not port.server.streams.active


async def test_credits_bound_what_a_member_is_sent() -> None:
    """The remaining events follow when more credits arrive."""
    async with served() as port:
        client = await prepared(port)
        client.send([10, "group.consume", ["g", "m", 2], None])
        for _ in range(3):
            await client.receive()
        assert len((await client.receive())[2][1]) == 2
        client.send([0, "credit", [10, 5], None])
        _, _, (number, events) = await client.receive()
        assert (number, [event[0] for _, _, event in events]) == (3, [3])


async def test_a_refused_consumer_gets_the_reason() -> None:
    """An unknown group or member and the wrong mode are errors, and leaving ends the stream."""
    async with served() as port:
        client = await prepared(port)
        _, error = await client.request(20, "group.consume", "other", "m", 1)
        assert error[3]["reason"] == "unknown_group"
        client.send([21, "group.consume", ["g", "stranger", 1], None])
        assert (await client.receive())[2][3]["reason"] == "unknown_member"
        client.send([22, "group.consume", ["g", "m", 100], None])
        while (await client.receive())[1] != EVENTS:
            pass
        client.send([23, "group.leave", ["m"], NO_SESSION])
        responses = [await client.receive() for _ in range(4)]
        assert [response[:2] for response in responses if response[0] == 22] == [
            [22, CHANGE], [22, CHANGE], [22, ERROR],
        ]  # fmt: skip
    async with served() as port:
        client = await prepared(port, "competing")
        _, error = await client.request(20, "group.consume", "g", "m", 1)
        assert error[3]["reason"] == "wrong_mode"


async def test_handler_groups_are_reserved() -> None:
    """Clients cannot take events from a handler's group, but can pause it as an operator would."""
    async with served() as port:
        joining = [("group.define", ["hook.h", "t.>", 1, "earliest", 1]),
                   ("group.join", ["hook.h", "node", 10_000])]  # fmt: skip
        for name, args in joining:
            port.node.submit(pack(0, 0, name, args), lambda result: None)
        port.node.tick()
        client = await port.open()
        reasons = []
        for number, (name, *args) in enumerate(
            (
                ("group.define", "hook.h", "t.>", 1, "earliest", 99),
                ("group.join", "hook.h", "m", 10_000),
                ("group.remove", "hook.h"),
                ("group.leave", "node"),
                ("group.leave", "node", "hook.h"),
                ("group.keepalive", "node"),
                ("group.renew", ["m", "node"]),
            ),
            start=1,
        ):
            _, error = await client.request(number, str(name), *args)
            reasons.append(error[3]["reason"])
        assert reasons == ["reserved_group"] * 7
        assert await client.request(9, "group.pause", "hook.h") == [OK, True]


async def test_a_node_without_a_leader_starts_no_stream() -> None:
    """The node's state may be stale, so it could assign partitions that the member has lost."""
    async with served() as port:
        client = await prepared(port)
        port.node.leader = None
        status, error = await client.request(10, "group.consume", "g", "m", 1)
        assert (status, error[1]) == (ERROR, "no_leader")


async def test_a_fetch_returns_events() -> None:
    """The response has a token, deadline, events and wait time. A retry gets the same response."""
    async with served() as port:
        client = await prepared(port, "competing")
        session = (await client.request(9, "session.open"))[1]
        _, first = await client.request(
            10, "group.fetch", "g", "m", 2, 10_000, meta=[session, 1, 5000]
        )
        token, deadline_ms, items, waited_ms = first
        assert (token, waited_ms) == (1, 0)
        assert deadline_ms > 30_000
        assert [(attempt, event[0]) for attempt, event in items] == [(1, 1), (1, 2)]
        _, again = await client.request(
            11, "group.fetch", "g", "m", 2, 10_000, meta=[session, 1, 5000]
        )
        assert again == first
        verdicts = [[1, token, "ack", None], [2, token, "nack", None]]
        assert await client.request(12, "group.settle", "g", "m", verdicts, []) == [OK, []]
        _, (_, _, items, _) = await client.request(13, "group.fetch", "g", "m", 9, 10_000)
        assert [(attempt, event[0]) for attempt, event in items] == [(2, 2), (1, 3)]


async def test_parked_fetches_are_woken_in_order() -> None:
    """One event wakes only the fetch that has waited longest."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        for request_id in (10, 11, 12):
            client.send([request_id, "group.fetch", ["g", "m", 1, 10_000, 5_000], [0, 0, 6000]])
        await until(lambda: parked_fetches(port.server) == 3)
        operations = port.node.operations
        client.send([13, "publish", ["t.a", "k", b"", None, None], NO_SESSION])
        responses = [await client.receive() for _ in range(2)]
        assert {response[0] for response in responses} == {13, 10}
        assert port.node.operations == operations + 2
        client.send([14, "publish", ["t.a", "k", b"", None, None], NO_SESSION])
        responses = [await client.receive() for _ in range(2)]
        assert {response[0] for response in responses} == {14, 11}
        assert parked_fetches(port.server) == 1


async def test_a_fetch_returns_empty_after_its_wait_time() -> None:
    """The response has token 0, and nothing is proposed."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        before = port.node.operations
        response = await client.request(
            10, "group.fetch", "g", "m", 1, 10_000, 60, meta=[0, 0, 5000]
        )
        assert response == [OK, [0, 0, [], 0]]
        assert port.node.operations == before


async def test_a_fetch_waits_no_longer_than_its_deadline() -> None:
    """The fetch returns empty before its deadline, instead of an unknown outcome."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        args = ["g", "m", 10, 1_000, 60_000]
        for timeout_ms in (90, 220):
            meta = [0, 0, timeout_ms]
            status, response = await client.request(timeout_ms, "group.fetch", *args, meta=meta)
            assert (status, response[2]) == (OK, [])


async def test_non_matching_events_wake_no_fetch() -> None:
    """Only the cursor advances, occasionally, so that retention can proceed."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        client.send([10, "group.fetch", ["g", "m", 1, 10_000, 5_000], [0, 0, 6000]])
        await until(lambda: parked_fetches(port.server) == 1)
        before = port.node.operations
        for request_id in range(11, 21):
            await client.request(request_id, "publish", "u.a", None, b"")
        assert port.node.operations == before + 10


async def test_a_fetch_of_a_client_that_is_gone_leases_nothing() -> None:
    """The event goes to the next fetch as its first attempt."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        gone = await port.open()
        gone.send([1, "group.fetch", ["g", "m", 1, 10_000, 5_000], [0, 0, 6000]])
        await until(lambda: parked_fetches(port.server) == 1)
        gone.session.close()
        await until(lambda: len(port.server.connections) == 1)
        await client.request(10, "publish", "t.a", None, b"")
        _, (_, _, items, _) = await client.request(11, "group.fetch", "g", "m", 1, 10_000)
        assert [attempt for attempt, _ in items] == [1]


async def test_a_stopping_node_fails_parked_fetches() -> None:
    """The clients retry on another node."""
    async with served() as port:
        client = await prepared(port, "competing", events=0)
        client.send([10, "group.fetch", ["g", "m", 1, 10_000, 5_000], [0, 0, 6000]])
        await until(lambda: parked_fetches(port.server) == 1)
        await port.server.drain(1)
        assert (await client.receive())[2][1] == "stopping"


async def test_groups_are_described_and_listed() -> None:
    """Groups can be described by name or listed in pages."""
    async with served(ServerLimits()) as port:
        client = await prepared(port)
        await client.request(20, "group.define", "harbour", "u", 1, "latest", 0)
        status, described = await client.request(21, "group.describe", "g")
        assert (status, described["mode"], described["revision"]) == (OK, "partitioned", 3)
        assert [member["member"] for member in described["members"]] == ["m"]
        _, page = await client.request(22, "group.list")
        assert [group["name"] for group in page] == ["g", "harbour"]
        _, page = await client.request(23, "group.list", "g", 5)
        assert [group["name"] for group in page] == ["harbour"]
        status, error = await client.request(24, "group.describe", "harbor")
        assert (status, error[3]["reason"]) == (ERROR, "unknown_group")
        assert 'did you mean "harbour"' in error[3]["detail"]
