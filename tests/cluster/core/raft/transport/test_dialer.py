"""Dialling peers at their configured (home) address, at other addresses, and after address
swaps."""

import pytest
from trio.testing import MockClock

from tests.cluster.core.raft.transport.linked_nodes import Node, linked, running
from tests.cluster.core.raft.transport.memory_network import MemoryNetwork
from tests.harness.waiting import until

NO_ADDRESSES = [
    "127.0.0..1:1",
    f"{'x' * 64}.example:1",
    "a:no port",
    "a",
    "",
    "a:99999999999999999999",
]


@pytest.mark.parametrize("address", NO_ADDRESSES)
async def test_an_invalid_address_is_skipped(autojump_clock: MockClock, address: str) -> None:
    """An invalid address, which an old log may have, is skipped for a valid one."""
    network = RealNames()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.dial({"b": [address, "b:1"]})
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b"))
        await until(lambda: a.elsewhere == {"b": "b:1"})
        assert not a.transport.dialer.is_at_home("b")


async def test_the_dialer_returns_to_the_home_address(autojump_clock: MockClock) -> None:
    """A session to another address is replaced once the peer responds at its home address."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b) as nursery:
        a.transport.dial({"b": ["home:1", "b:1"]})
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b"))
        await b.transport.serve(("home", 1), nursery)
        await until(lambda: a.transport.dialer.is_at_home("b") and a.transport.is_up("b"))
        assert len(network.dialled("home:1")) == 1
        assert network.dialled("b:1") == []


async def test_a_home_address_taken_by_another_node_is_skipped(autojump_clock: MockClock) -> None:
    """A peer is found when another node has its home address, and that node's link stays stable."""
    network = MemoryNetwork()
    a, b, c = (Node(network, name) for name in "abc")
    async with running(a, b, c):
        await linked(a, c)
        before = len(c.links())
        a.transport.dial({"c": ["c:1"], "b": ["c:1", "b:1"]})
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b"))
        await until(lambda: a.elsewhere == {"b": "b:1"})
        settled = len(c.links())
        assert settled <= before + 4, "greeted once under the wrong name"
        a.elsewhere.clear()
        await until(lambda: a.elsewhere == {"b": "b:1"})
        assert len(c.links()) == settled


async def test_addresses_are_sent_before_the_link_is_up(autojump_clock: MockClock) -> None:
    """Known addresses are sent before the link is up, because the peer may need them to dial
    back."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.dial({"b": ["b:1"]})
        await until(lambda: ("whereabouts", []) in b.callbacks)
        assert not b.transport.is_up("a")


class RealNames(MemoryNetwork):
    """A network that encodes host names as the real resolver does, and so raises for invalid
    ones."""

    async def connect(self, host: str, port: int, *rest: object) -> object:  # type: ignore[override]
        host.encode("idna")
        port.to_bytes(4)
        return await super().connect(host, port)
