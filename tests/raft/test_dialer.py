"""Finding peers: at home, elsewhere, and where somebody else lives now."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from tests.raft.memory_network import MemoryNetwork
from tests.raft.test_transport import Node, linked, running
from tests.waiting import until

NO_ADDRESSES = [
    "127.0.0..1:1",
    f"{'x' * 64}.example:1",
    "a:no port",
    "a",
    "",
    "a:99999999999999999999",
]


@pytest.mark.parametrize("address", NO_ADDRESSES)
async def test_text_that_is_no_address_ends_nothing(
    autojump_clock: MockClock, address: str
) -> None:
    """It may stand in the log since a release that took it: the node is found elsewhere."""
    network = RealNames()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.dial({"b": [address, "b:1"]})
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b"))
        await until(lambda: a.elsewhere == {"b": "b:1"})
        assert not a.transport.dialling.is_at_home("b")


async def test_a_node_that_is_at_home_again_is_had_there(autojump_clock: MockClock) -> None:
    """A session at another address is only lent."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b) as nursery:
        a.transport.dial({"b": ["home:1", "b:1"]})
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b"))
        await b.transport.serve(("home", 1), nursery)
        await until(lambda: a.transport.dialling.is_at_home("b") and a.transport.is_up("b"))
        assert len(network.dialled("home:1")) == 1
        assert network.dialled("b:1") == []


async def test_a_home_where_somebody_else_lives_now(autojump_clock: MockClock) -> None:
    """After an exchange of addresses everybody is found, and nobody is disturbed for it."""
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


async def test_members_are_told_where_others_are(autojump_clock: MockClock) -> None:
    """Before the link is whole: it may be how the other side finds the way back."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.dial({"b": ["b:1"]})
        await until(lambda: ("whereabouts", []) in b.told)
        assert not b.transport.is_up("a")


class RealNames(MemoryNetwork):
    """Names are encoded as the resolver does, which raises for some."""

    async def connect(self, host: str, port: int, *rest: object) -> object:  # type: ignore[override]
        host.encode("idna")
        port.to_bytes(4)
        return await super().connect(host, port)
