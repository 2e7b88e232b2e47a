"""Tests for subscriptions to one key: what they deliver, and what they read for it."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cluster.core.machine.operations import pack
from cluster.core.node.node import Node
from pubsub import log
from tests.cluster.served_node import BOOKMARK, ERROR, EVENTS, NO_SESSION, served
from tests.harness.cli_node import run_at, running_node
from tests.harness.waiting import until, until_sync
from tremula.client.blocking import open_client
from tremula.effects import publish
from tremula.events.event import Event


def batch(*keys: str | None) -> list[list[Any]]:
    return [["t", key, b"", None, None] for key in keys]


@pytest.mark.idle_clock
@pytest.mark.parametrize("others", [1, 600])
async def test_a_key_matches_exactly(others: int) -> None:
    """Old and new events arrive in order, whether the reader scans or searches for them."""
    async with served() as port:
        client = await port.open()
        events = batch("42", *["421"] * others, None, "4", "42")
        await client.request(1, "publish_batch", events, meta=NO_SESSION)
        client.send([2, "subscribe", ["t", 1, 1, None, None, "42"], None])
        client.send([3, "publish_batch", [events], NO_SESSION])
        received: list[int] = []
        while len(received) < 4:
            _, status, value = await client.receive()
            if status == EVENTS:
                received += [event[0] for event in value[1]]
                client.send([0, "credit", [2, 1], None])
        assert received == [1, len(events), len(events) + 1, 2 * len(events)]


@pytest.mark.idle_clock
async def test_a_late_reader_of_a_key_learns_of_retention() -> None:
    """The index omits removed events without notice, but the subscription must not."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "publish_batch", batch("a"), meta=NO_SESSION)
        await client.request(2, "publish_batch", batch(*["b"] * 600, "a"), meta=NO_SESSION)
        await client.request(3, "retention.set", "t", None, 601, meta=NO_SESSION)
        trimmed: list[object] = []
        port.node.submit(pack(0, 0, "retention.trim", [100]), trimmed.append)
        await until(lambda: trimmed == [1])
        client.send([4, "subscribe", ["t", 1, 10, None, None, "a"], None])
        assert (await client.receive())[1] == BOOKMARK
        _, status, error = await client.receive()
        assert (status, error[1]) == (ERROR, "compacted")


@pytest.mark.idle_clock
async def test_live_readers_read_only_their_own_events() -> None:
    """The node reads each event twice: to find its readers, and to deliver it."""
    async with served() as port:
        client, keys, examined = await port.open(), [*map(str, range(200))], 0
        for number, key in enumerate(keys, 1):
            client.send([number, "subscribe", ["t", "latest", 9, None, None, key], None])
        await until(lambda: port.server.streams.idle_count == len(keys))
        read_events = port.node.read_events

        def counted(from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
            nonlocal examined
            found = read_events(from_revision, events_max, bytes_max)
            examined += len(found)
            return found

        port.node.read_events = counted  # type: ignore[method-assign]
        client.send([1_000, "publish_batch", [batch(*keys * 3)], NO_SESSION])
        await until(lambda: port.server.streams.events_delivered == 600)
        assert examined == 2 * 600


@pytest.mark.slow
def test_a_late_reader_does_not_read_other_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It finds its events in the index of a real node, also for `cluster sub --key`."""
    nodes: list[Node] = []
    with running_node(tmp_path, "", nodes.append) as endpoint, open_client(endpoint) as client:
        own = []
        for _ in range(3):
            own.append(client.publish("t", b"", key="42"))
            for _ in range(2):
                client.publish_batch([publish("t", b"", key=f"42{n}") for n in range(1_000)])
        own.append(client.publish("t", b"", key="42"))
        index = nodes[0].replica.index
        until_sync(lambda: index is not None and index.lag == 0)
        decoded: list[int] = []
        events_of = log.Batch.events

        def counted(stored: log.Batch, *arguments: Any) -> Any:
            found = events_of(stored, *arguments)
            decoded.append(len(found))
            return found

        monkeypatch.setattr(log.Batch, "events", counted)
        with client.subscribe("t", 1, key="42") as events:
            assert [next(events).revision for _ in own] == own
        assert sum(decoded) < 1_000
        options = ("--key", "42", "--from", str(own[0] + 1), "--count", "1", "--json")
        assert run_at(endpoint, "sub", "t", *options).json["id"].endswith(f"{own[1]}")


@pytest.mark.idle_clock
@pytest.mark.parametrize("are_awake", [False, True])
async def test_late_readers_search_only_the_events_before_their_start(
    are_awake: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If each had to search for newer events too, many of them might never catch up."""
    async with served() as port:
        client, keys, streams = await port.open(), [*map(str, range(100))], port.server.streams
        await client.request(1, "publish_batch", batch(*keys), meta=NO_SESSION)
        for number, key in enumerate(keys, 2):
            client.send([number, "subscribe", ["t", 1, 1, None, None, key], None])
        await until(lambda: streams.events_delivered == streams.idle_count == len(keys))
        if are_awake:
            monkeypatch.setattr(type(streams), "idle_count", 0)
        client.send([1_001, "publish_batch", [batch(*keys * 10)], NO_SESSION])
        await until(lambda: streams.scanned_to == 11 * len(keys))
        counted = Mock(wraps=port.node.read_events)
        monkeypatch.setattr(port.node, "read_events", counted)
        monkeypatch.delattr(type(port.node), "read_key")
        for number in range(2, len(keys) + 2):
            client.send([0, "credit", [number, 10], None])
        await until(lambda: streams.events_delivered == 11 * len(keys))
        assert sum(call.args[1] > 1 for call in counted.call_args_list) <= len(keys)
