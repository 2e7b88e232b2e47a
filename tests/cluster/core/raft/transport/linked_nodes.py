"""Run peer transports on an in-memory network, and link them to each other."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import trio

from cluster.core.raft import peers
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import Hello, PeerRefusal
from cluster.core.raft.transport import Transport
from tests.cluster.core.raft.transport.memory_network import MemoryNetwork
from tests.harness.waiting import until
from tremula.net.tls import Subject

PING: Message = {"type": "ping"}
PONG: Message = {"type": "pong"}


class Node:
    """A transport with a host that records its callbacks."""

    def __init__(self, network: MemoryNetwork, name: str, uid: str | None = None) -> None:
        self.name = name
        self.uid = uid or f"uid-{name}"
        self.callbacks: list[tuple[str, Any]] = []
        self.received_messages: list[tuple[str, Message]] = []
        self.refusal: PeerRefusal | None = None
        self.elsewhere: dict[str, str] = {}
        self.transport = Transport(self, network, Random(1), server_tls=None, client_tls=None)
        self.sends_pong = False
        self.sends_ping = False  # send one ping per new link and never resend, as Raft does
        self.members_index = 0
        self.dials_back_at: int | None = None  # dial back from this `members_index` on

    def hello(self) -> Hello:
        return Hello(self.name, self.uid, f"{self.name}:1", "cluster", [], [], self.members_index)

    def check_peer(self, other: Hello, subject: Subject | None) -> PeerRefusal | None:
        return self.refusal or peers.check_peer(self.hello(), Membership([]), other, subject)

    def is_replacement(self, other: Hello) -> bool:
        return False

    def on_handshake(self, other: Hello) -> None:
        self.callbacks.append(("met", other.name))
        if self.dials_back_at is not None and other.members_index >= self.dials_back_at:
            self.transport.dial({other.name: [other.address]})

    def on_unreachable(self, name: str, error_text: str) -> None:
        self.callbacks.append(("misses", error_text))

    def found_at_other_address(self, name: str, address: str) -> None:
        self.elsewhere[name] = address

    def address_message(self) -> Message:
        return {"type": "whereabouts", "known": []}

    def received_addresses(self, source: str, message: Message) -> None:
        self.callbacks.append(("whereabouts", message["known"]))

    def on_refused(self, address: str, refusal: PeerRefusal) -> None:
        self.callbacks.append(("refused", refusal.code))

    def on_unauthenticated(self, port: str, reason: str) -> None:
        self.callbacks.append(("stranger", reason))

    def received(self, sender: str, messages: Sequence[Message]) -> None:
        self.received_messages += [(sender, message) for message in messages]
        if PONG in messages:
            self.callbacks.append(("answered", sender))
        if self.sends_pong and PING in messages:
            self.transport.send(sender, PONG)

    def link_up(self, name: str) -> None:
        self.callbacks.append(("up", name))
        if self.sends_ping:
            self.transport.send(name, PING)

    def link_down(self, name: str, reason: str) -> None:
        self.callbacks.append(("down", name))

    def links(self) -> list[tuple[str, Any]]:
        return [event for event in self.callbacks if event[0] in ("up", "down")]


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[trio.Nursery]:
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await node.transport.serve((node.name, 1), nursery)
        yield nursery
        nursery.cancel_scope.cancel()


async def linked(a: Node, b: Node) -> None:
    a.transport.dial({b.name: [f"{b.name}:1"]})
    b.transport.dial({a.name: [f"{a.name}:1"]})
    await until(lambda: a.transport.is_up(b.name) and b.transport.is_up(a.name))
