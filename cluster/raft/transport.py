"""Sessions between nodes: each node dials every peer and sends over the session it dialled.

Two one-way sessions make a link; the link is up when both are. A session is FIFO and breaks
rather than lose: when either breaks, Raft is told and starts its flights anew. It counts on both
sides from its first message on, not from the greeting: who has several greetings under way sends
over the older session until one of them is answered, and what it sent there last may be lost.
Sends are made by the caller's task at once. A stranger gets a closed connection and is counted.

May not: know what messages mean, beyond their shape.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Protocol

import msgpack
import trio

from cluster.net.keepalive import POLL_INTERVAL_S
from cluster.net.network import Listener, Network, Session
from cluster.raft import dialer, messages, peers
from cluster.raft.dialer import Dialling
from cluster.raft.peers import Hello, Refusal
from cluster.raft.stock import Message

GREETING_S = 5.0
GREETING_BYTES_MAX = 1 << 20
PEER_CONNECTIONS_MAX = 64
HELD_MAX = 1000
"""Messages that wait for the other half of a link: a round trip's."""


class Host(dialer.Host, Protocol):
    """What the transport asks and tells the node."""

    def whereabouts(self) -> Message:
        """What every node is told first: where this one and others can be found."""

    def told_whereabouts(self, source: str, message: Message) -> None: ...
    def stranger(self, port: str, reason: str) -> None: ...
    def received(self, sender: str, messages: Sequence[Message]) -> None: ...
    def link_up(self, name: str) -> None: ...
    def link_down(self, name: str, reason: str) -> None: ...


class Transport:
    """The peer port of one node, and its dialled sessions."""

    def __init__(
        self,
        host: Host,
        network: Network,
        random: Random,
        *,
        server_tls: ssl.SSLContext | None,
        client_tls: ssl.SSLContext | None,
    ) -> None:
        self._host = host
        self._network = network
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._outbound: dict[str, Session] = {}
        self._inbound: dict[str, Session] = {}
        self._greeted: dict[str, Session] = {}  # the newest that dialled, also before it is used
        self._up: dict[str, bool] = {}
        self._held: dict[str, list[Message]] = {}
        self._uids: dict[str, str] = {}
        self.dialling = Dialling(host, self, self._connect, self._greet, random)
        self._watched: list[Session] = []
        self._nursery: trio.Nursery | None = None
        self._pack = msgpack.Packer().pack
        self._packed: tuple[Message, bytes] = ({}, b"")  # what was sent last

    async def serve(self, address: tuple[str, int], nursery: trio.Nursery) -> Listener:
        """Bind the peer port (raises OSError) and let `dial` begin."""
        self._nursery = nursery
        nursery.start_soon(self._watch)
        return await self._network.serve(
            *address, self._server_tls, self._attend, nursery, PEER_CONNECTIONS_MAX
        )

    def dial(self, routes: Mapping[str, Sequence[str]], unnamed: Sequence[str] = ()) -> None:
        """Keep a session to each node of `routes`, at one of its addresses (`host:port`, the one
        where it should be first); see `Dialling.follow`."""
        assert self._nursery is not None, "serve comes first"
        self.dialling.follow(self._nursery, routes, unnamed)

    def redial(self) -> None:
        """Greet everybody anew: what this node says of itself has changed."""
        for session in [*self._outbound.values(), *self._inbound.values()]:
            session.close("greeting anew")

    def insist(self, name: str, uid: str) -> None:
        """`name` is the node with this uid: hang up on any other of that name."""
        if self._uids.get(name, uid) != uid:
            self.hang_up(name, "another node of this name is the member")

    def hang_up(self, name: str, reason: str) -> None:
        """End the sessions with a node; it may dial again, and then hears how things stand."""
        for sessions in (self._outbound, self._inbound, self._greeted):
            session = sessions.pop(name, None)
            if session is not None:
                session.close(reason)
        self._set_link(name, False, reason)

    def send(self, to: str, message: Message) -> None:
        """Send at once, or nothing when the link is down. A message that was sent is not changed
        any more: who sends the very same one to several peers has it packed once. HOT."""
        session = self._outbound.get(to)
        if session is not None and self._up.get(to):
            if self._packed[0] is not message:
                self._packed = (message, self._pack([peers.GROUP, message]))
            session.send_nowait(self._packed[1])

    def is_up(self, name: str) -> bool:
        """Whether there is a whole link to `name`."""
        return self._up.get(name, False)

    def tell(self, message: Message) -> None:
        """Send to everybody who can be reached, also where the link is only half there."""
        data = self._pack([peers.GROUP, message])
        for session in self._outbound.values():
            session.send_nowait(data)

    def trouble_with(self, name: str) -> str:
        """Why there is no whole link to the node, for people."""
        if name in self._outbound:
            return f"{name} has not dialled back yet"
        return self.dialling.trouble_with(name)

    # --- machines that fall silent ---

    def _look_after(self, session: Session) -> None:
        session.keep_watch()
        self._watched.append(session)

    async def _watch(self) -> None:
        """End sessions whose other machine is silent. A stopped process, or one that waits for its
        disk, is not: what was sent is with its machine, and it finds it there."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            self._watched = [session for session in self._watched if not session.closed]
            for session in self._watched:
                if session.is_silent():
                    session.close("the other machine does not answer")

    # --- what dialling asks ---

    async def _connect(self, host: str, port: int, name: str | None) -> Session:
        return await self._network.connect(host, port, self._client_tls, name)

    async def _greet(self, session: Session) -> Hello | Refusal | None:
        self._look_after(session)
        session.send_nowait(self._pack(self._host.hello().encode()))
        return await _greeting(session, msgpack.Unpacker(max_buffer_size=GREETING_BYTES_MAX))

    def has(self, name: str) -> bool:
        """Whether this node has a session to `name`."""
        return name in self._outbound

    def begin(self, answer: Hello, session: Session) -> None:
        """This node dialled, and `answer` greeted back."""
        session.send_nowait(self._pack([peers.GROUP, self._host.whereabouts()]))
        self._keep(self._outbound, answer, session)

    def end(self, name: str, session: Session) -> None:
        """A session that this node had dialled is over."""
        self._drop(self._outbound, name, session)

    async def _attend(self, session: Session) -> None:
        """A connection to the peer port."""
        self._look_after(session)
        unpacker = msgpack.Unpacker(max_buffer_size=messages.FRAME_BYTES_MAX)
        other = await _greeting(session, unpacker)
        if not isinstance(other, Hello):
            self._host.stranger("peer", "no greeting")
            # a node that speaks TLS, where this one does not, learns it from any answer
            answer = Refusal("no_greeting", "a node says first who it is")
            session.send_nowait(self._pack(answer.encode()))
            return
        refusal = self._host.objection(other, session.peer.subject)
        if refusal is not None:
            self._host.refused(session.peer.address, refusal)
            session.send_nowait(self._pack(refusal.encode()))
            return
        session.send_nowait(self._pack(self._host.hello().encode()))
        if self._host.stands_in(other):
            return
        self._host.met(other)
        self._know(other)
        self._greeted[other.name] = session
        try:
            await self._receive_all(session, unpacker, other)
        finally:
            self._drop(self._inbound, other.name, session)
            if self._greeted.get(other.name) is session:
                del self._greeted[other.name]

    async def _receive_all(self, session: Session, unpacker: Any, other: Hello) -> None:
        sender, is_used = other.name, False
        while True:
            arrived: list[Message] = []
            try:
                for frame in unpacker:
                    if not is_used:
                        is_used = True
                        self._keep(self._inbound, other, session)
                    message = messages.check(frame)
                    if message is None:
                        self._host.stranger("peer", f"malformed frame from {sender}")
                        return
                    if message["type"] == "whereabouts":  # it may be how we find the way back
                        self._host.told_whereabouts(session.peer.address, message)
                    else:
                        arrived.append(message)
                if self._up.get(sender):
                    self._host.received(sender, arrived)
                else:
                    self._hold(sender, session, arrived)
                data = await session.receive()
                if not data or (is_used and self._inbound.get(sender) is not session):
                    return
                unpacker.feed(data)
            except (ValueError, msgpack.UnpackException, msgpack.BufferFull):
                self._host.stranger("peer", f"bytes from {sender} that are no msgpack")
                return

    def _hold(self, sender: str, session: Session, arrived: list[Message]) -> None:
        """The other side's link can be up before ours. What it sends has to wait: our answers
        would go nowhere, and it never sends again what it believes to be under way."""
        held = self._held.setdefault(sender, [])
        held += arrived
        if len(held) > HELD_MAX:
            session.close("its link is up, ours is not")

    def uid_of(self, name: str) -> str | None:
        """The uid of the node of this name that there is a session with now."""
        in_touch = name in self._greeted or name in self._inbound or name in self._outbound
        return self._uids.get(name) if in_touch else None

    def _know(self, other: Hello) -> None:
        """The halves of a link are never of two nodes."""
        if self._uids.get(other.name, other.uid) != other.uid:
            self.hang_up(other.name, "superseded by another node of this name")
        self._uids[other.name] = other.uid

    def _keep(self, sessions: dict[str, Session], other: Hello, session: Session) -> None:
        self._know(other)
        name = other.name
        before = sessions.get(name)
        sessions[name] = session
        if before is not None:
            before.close("superseded by a newer session")
            self._set_link(name, False, "it dialled anew")
        if sessions is self._inbound:
            self._held.pop(name, None)
        if name in self._outbound and name in self._inbound:
            self._set_link(name, True)

    def _drop(self, sessions: dict[str, Session], name: str, session: Session) -> None:
        if sessions.get(name) is session:
            del sessions[name]
            self._set_link(name, False, session.close_reason or "this node hung up")

    def _set_link(self, name: str, up: bool, reason: str = "") -> None:
        if self._up.get(name, False) == up:
            return
        self._up[name] = up
        if up:
            self._host.link_up(name)
            self._host.received(name, self._held.pop(name, []))
        else:
            self._host.link_down(name, reason)


async def _greeting(session: Session, unpacker: Any) -> Hello | Refusal | None:
    """The first value that the other side sends, in bounded time and size."""
    with trio.move_on_after(GREETING_S):
        size = 0
        while data := await session.receive():
            size += len(data)
            unpacker.feed(data)
            try:
                for value in unpacker:
                    return peers.decode(value)
            except (ValueError, msgpack.UnpackException):
                return None
            if size > GREETING_BYTES_MAX:
                return None
    return None
