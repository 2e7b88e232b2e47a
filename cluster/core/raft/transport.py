"""Sessions between nodes. Each node dials every peer and sends over the session that it dialled.

Two one-way sessions form a link, which is up when both are. A session is FIFO and breaks instead of
losing messages. When either breaks, Raft is notified and starts replication to that peer again.

On both sides a session becomes current with its first message, not with the handshake. A node with
several handshakes in progress keeps using its older session until one completes, and its last
messages there may be lost.

Sends happen immediately, in the caller's task. A connection that does not speak the protocol is
closed and counted.
"""

import ssl
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Protocol

import msgpack
import trio

from cluster.core.net.network import Listener, Network
from cluster.core.net.socket_callbacks import receive_while
from cluster.core.raft import dialer, messages, peers
from cluster.core.raft.dialer import PeerDialer
from cluster.core.raft.entry_format import SERVED_MIN
from cluster.core.raft.messages import Message
from cluster.core.raft.outdated_peers import OutdatedPeers
from cluster.core.raft.peers import Hello, PeerRefusal
from cluster.core.raft.versions import Support
from tremula.net.dialer import Session
from tremula.net.keepalive import POLL_INTERVAL_S
from tremula.net.tls import Subject

GREETING_TIMEOUT_S = 5.0
GREETING_BYTES_MAX = 1 << 20
PEER_CONNECTIONS_MAX = 64
HELD_MAX = 1000
"""The limit on messages held until the other half of a link is up: one round trip's worth."""


class TransportCallbacks(dialer.DialerCallbacks, Protocol):
    """The callbacks that the transport needs from the node."""

    def address_message(self) -> Message:
        """Return the first message of every session: the known addresses of all nodes."""

    def received_addresses(self, source: str, message: Message) -> None: ...
    def on_unauthenticated(self, port: str, reason: str) -> None: ...
    def received(self, sender: str, messages: Sequence[Message]) -> None: ...
    def link_up(self, name: str) -> None: ...
    def link_down(self, name: str, reason: str) -> None: ...


class Transport:
    """The peer port of one node, and its dialled sessions."""

    def __init__(
        self,
        host: TransportCallbacks,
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
        self._greeted: dict[str, Session] = {}  # the newest incoming session, even if unused
        self._up: dict[str, bool] = {}
        self._held: dict[str, list[Message]] = {}
        self._uids: dict[str, str] = {}
        self.outdated = OutdatedPeers()
        self.dialer = PeerDialer(host, self, self._connect, self._greet, random)
        self._watched: list[Session] = []
        self._nursery: trio.Nursery | None = None
        self._pack = msgpack.Packer().pack
        self._packed: tuple[Message, bytes] = ({}, b"")  # the last message and its bytes

    async def serve(self, address: tuple[str, int], nursery: trio.Nursery) -> Listener:
        """Bind the peer port (raises OSError). Must be called before `dial`."""
        self._nursery = nursery
        nursery.start_soon(self._watch)
        return await self._network.serve(
            *address, self._server_tls, self._serve, nursery, PEER_CONNECTIONS_MAX
        )

    def dial(self, routes: Mapping[str, Sequence[str]], unnamed: Sequence[str] = ()) -> None:
        """Keep a session to each node in `routes` (`host:port`, home address first).

        See `PeerDialer.set_routes`.
        """
        assert self._nursery is not None, "serve comes first"
        self.dialer.set_routes(self._nursery, routes, unnamed)

    def redial(self) -> None:
        """Close all sessions, so that peers get this node's changed identity in a new handshake."""
        for session in [*self._outbound.values(), *self._inbound.values()]:
            session.close("reconnecting")

    def close_refused(self, refusal: Callable[[Subject | None], str | None]) -> None:
        """Close each session for whose certificate `refusal` returns a reason."""
        for session in self._watched:
            if reason := refusal(session.peer.subject):
                session.close(reason)

    def require_uid(self, name: str, uid: str) -> None:
        """Disconnect any node that has this name but a different uid."""
        if self._uids.get(name, uid) != uid:
            self.disconnect(name, "another node of this name is the member")

    def disconnect(self, name: str, reason: str) -> None:
        """Close the sessions with a node. If it dials again, the handshake updates it."""
        for sessions in (self._outbound, self._inbound, self._greeted):
            session = sessions.pop(name, None)
            if session is not None:
                session.close(reason)
        self._set_link(name, False, reason)

    def send(self, to: str, message: Message) -> None:
        """Send immediately, or drop the message if the link is down. Hot path.

        A message must not be modified afterwards: one that goes to several peers is encoded once.
        """
        session = self._outbound.get(to)
        if session is not None and self._up.get(to):
            if self._packed[0] is not message:
                self._packed = (message, self._pack([peers.GROUP, message]))
            session.send_nowait(self._packed[1])

    def is_up(self, name: str) -> bool:
        """Return whether both sessions with `name` are open."""
        return self._up.get(name, False)

    def broadcast(self, message: Message) -> None:
        """Send to every peer with an outgoing session, even if the link is only half up."""
        data = self._pack([peers.GROUP, message])
        for session in self._outbound.values():
            session.send_nowait(data)

    def connection_error(self, name: str) -> str:
        """Explain why the link to the node is not up."""
        if name in self._outbound:
            return f"{name} has not dialled back yet"
        return self.dialer.connection_error(name)

    # --- unresponsive hosts ---

    def _monitor(self, session: Session) -> None:
        session.enable_keepalive()
        self._watched.append(session)

    async def _watch(self) -> None:
        """Close the sessions whose remote host has stopped responding.

        A process that is stopped or waits for its disk does not count: its kernel holds the data.
        """
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            self._watched = [session for session in self._watched if not session.closed]
            for session in self._watched:
                if session.is_silent():
                    session.close("the other machine does not answer")

    # --- the dialer's Sessions protocol ---

    async def _connect(self, host: str, port: int, name: str | None) -> Session:
        return await self._network.connect(host, port, self._client_tls, name)

    async def _greet(self, session: Session) -> Hello | PeerRefusal | None:
        self._monitor(session)
        session.send_nowait(self._pack(self._host.hello().encode()))
        return await _greeting(session, msgpack.Unpacker(max_buffer_size=GREETING_BYTES_MAX))

    def has(self, name: str) -> bool:
        """Return whether this node has a session to `name`."""
        return name in self._outbound

    def begin(self, hello: Hello, session: Session) -> None:
        """Register an outgoing session after its handshake."""
        session.send_nowait(self._pack([peers.GROUP, self._host.address_message()]))
        self._register(self._outbound, hello, session)

    def end(self, name: str, session: Session) -> None:
        """Unregister a closed outgoing session."""
        self._drop(self._outbound, name, session)

    async def _serve(self, session: Session) -> None:
        """Serve one connection to the peer port."""
        self._monitor(session)
        unpacker = msgpack.Unpacker(max_buffer_size=messages.FRAME_BYTES_MAX)
        other = await _greeting(session, unpacker)
        if not isinstance(other, Hello):
            self._host.on_unauthenticated("peer", "no greeting")
            # Any plaintext reply shows a node that dialled with TLS that this port has none.
            response = PeerRefusal("no_greeting", "a peer must start with a handshake")
            session.send_nowait(self._pack(response.encode()))
            return
        refusal = self._host.check_peer(other, session.peer.subject)
        if refusal is not None:
            self._host.on_refused(session.peer.address, refusal)
            session.send_nowait(self._pack(refusal.encode()))
            return
        session.send_nowait(self._pack(self._host.hello().encode()))
        if self._host.is_replacement(other):
            return
        self._host.on_handshake(other)
        self._record_uid(other)
        self._greeted[other.name] = session
        try:
            await self._receive_all(session, unpacker, other)
        finally:
            self._drop(self._inbound, other.name, session)
            if self._greeted.get(other.name) is session:
                del self._greeted[other.name]

    async def _receive_all(self, session: Session, unpacker: Any, other: Hello) -> None:
        sender, is_used = other.name, False

        def feed(chunk: bytes) -> bool:
            """Pass on the messages that a chunk completes. Hot path."""
            nonlocal is_used
            if is_used and self._inbound.get(sender) is not session:
                return False
            unpacker.feed(chunk)
            arrived: list[Message] = []
            for frame in unpacker:
                if not is_used:
                    is_used = True
                    self._register(self._inbound, other, session)
                message = messages.check(frame)
                if message is None:
                    self._host.on_unauthenticated("peer", f"malformed frame from {sender}")
                    return False
                if message["type"] == "whereabouts":  # may contain the address to dial back
                    self._host.received_addresses(session.peer.address, message)
                elif message["type"] == "release" and not self._admit(session, other, message):
                    return False
                else:
                    arrived.append(message)
            if self._up.get(sender):
                self._host.received(sender, arrived)
            else:
                self._hold(sender, session, arrived)
            return True

        try:
            if feed(b""):  # what arrived together with the handshake
                await receive_while(session, feed, is_peer=True)
        except ValueError, msgpack.UnpackException, msgpack.BufferFull:
            self._host.on_unauthenticated("peer", f"bytes from {sender} that are not msgpack")

    def _admit(self, session: Session, other: Hello, release: Message) -> bool:
        """Return whether a peer's release is supported, and disconnect it if not."""
        if Support.decode(release).newest < SERVED_MIN:
            refusal = self.outdated.add(other, trio.current_time())
            self._host.on_refused(session.peer.address, refusal)
            self.disconnect(other.name, refusal.detail)
            return False
        self.outdated.discard(other.name)
        self._raise_link(other)
        return True

    def _hold(self, sender: str, session: Session, arrived: list[Message]) -> None:
        """Hold messages that arrive before our side of the link is up.

        Our replies would be dropped, and the peer never resends what it believes to be in flight.
        """
        held = self._held.setdefault(sender, [])
        held += arrived
        if len(held) > HELD_MAX:
            session.close("its link is up, ours is not")

    def uid_of(self, name: str) -> str | None:
        """Return the uid of the connected node with this name, if there is one."""
        is_connected = name in self._greeted or name in self._inbound or name in self._outbound
        return self._uids.get(name) if is_connected else None

    def _record_uid(self, other: Hello) -> None:
        """Record a peer's uid, so that the halves of a link never belong to different nodes."""
        if self._uids.get(other.name, other.uid) != other.uid:
            self.disconnect(other.name, "superseded by another node of this name")
        self._uids[other.name] = other.uid

    def _register(self, sessions: dict[str, Session], other: Hello, session: Session) -> None:
        self._record_uid(other)
        name = other.name
        before = sessions.get(name)
        sessions[name] = session
        if before is not None:
            before.close("superseded by a newer session")
            self._set_link(name, False, "it reconnected")
        if sessions is self._inbound:
            self._held.pop(name, None)
        self._raise_link(other)

    def _raise_link(self, other: Hello) -> None:
        name = other.name
        if name in self._outbound and name in self._inbound and other not in self.outdated:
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
            if held := self._held.pop(name, None):
                self._host.received(name, held)
        else:
            self._host.link_down(name, reason)


async def _greeting(session: Session, unpacker: Any) -> Hello | PeerRefusal | None:
    """Read the peer's handshake, with a timeout and a size limit."""
    with trio.move_on_after(GREETING_TIMEOUT_S):
        size = 0
        while data := await session.receive():
            size += len(data)
            unpacker.feed(data)
            try:
                for value in unpacker:
                    return peers.decode(value)
            except ValueError, msgpack.UnpackException:
                return None
            if size > GREETING_BYTES_MAX:
                return None
    return None
