"""The simulated network: FIFO byte sessions that break instead of losing data.

Implements `cluster.core.net.network.Network` for each host on trio's clock, with latencies from one
seed. A cut direction drops what is sent. As in TCP, the sender retransmits with exponential
backoff, so the data arrives some time after the cut heals unless either end gives up first. A host
that dies breaks its sessions immediately or, after a power loss, silently.

`Links` holds the link faults of a run. A connection is two `SimulatedSession`s. Sending appends
`(arrival time, bytes)` to the other end's queue, and `receive` returns the first item once its time
has come and the link is not cut.
"""

import ssl
from collections import deque
from collections.abc import Callable, Collection
from errno import ETIMEDOUT
from math import inf
from random import Random

import trio

from cluster.core.net import descriptors
from cluster.core.net.network import CONNECTIONS_MAX, Handler, Listener
from simulation.node.determinism import Scheduler
from tremula.net.byte_session import PeerIdentity
from tremula.net.channel import CONNECT_TIMEOUT_S
from tremula.net.connecting import ATTEMPT_EVERY_S
from tremula.net.dialer import Session
from tremula.net.identity import HolderKind
from tremula.net.keepalive import POLL_INTERVAL_S, PROBE_EVERY_S, PROBES, SILENT_POLLS
from tremula.net.tls import Subject

SILENCE_S = 30.0
"""How long TCP waits for a silent peer before it closes a session (`cluster.core.net.network`)."""
KEEPALIVE_S = 15.0
"""The keepalive interval of an idle session. A restarted host responds with a reset."""

RETRANSMIT_S = 0.2
"""The first retransmission timeout, which then doubles."""

_END = b""


class Links:
    """The links between all hosts."""

    def __init__(
        self, random: Random, scheduler: Scheduler, latency_s: tuple[float, float]
    ) -> None:
        self.random = random
        self.scheduler = scheduler
        self.latency_s = latency_s  # minimum and random spread
        self.cut: dict[tuple[str, str], float] = {}  # (from, to) -> since when
        self.delay_s: dict[tuple[str, str], float] = {}  # slow directions
        self.loss: dict[tuple[str, str], float] = {}  # the share of packets that a direction drops
        self.has_certificates = False  # whether sessions carry a certificate subject
        self.key_ids: dict[str, str] = {}  # of the certificates that may be revoked, by host
        self.listening: dict[tuple[str, int], tuple[Handler, trio.Nursery]] = {}
        self.on_send: Callable[[str, str, bytes, float], None] | None = None
        """Called with the sender, the receiver, the bytes, and their arrival time if nothing is
        cut."""
        self._sessions: dict[SimulatedSession, None] = {}

    def at(self, host: str) -> HostNetwork:
        """Return one host's interface to the network."""
        return HostNetwork(self, host)

    def set_cut(self, cut: Collection[tuple[str, str]]) -> None:
        """Cut exactly these directions, and heal all others."""
        before, now = self.cut, trio.current_time()
        self.cut = {direction: before.get(direction, now) for direction in sorted(cut)}
        for session in self._sessions:
            since_s = before.get(session.inbound_link)
            if since_s is not None and session.inbound_link not in self.cut:
                session.on_healed(since_s)
            session.wake_receiver()

    def crash(self, host: str, *, silent: bool = False) -> None:
        """Take a host down. With `silent`, its peers do not notice for a while."""
        for address in [address for address in self.listening if address[0] == host]:
            del self.listening[address]
        for session in [session for session in self._sessions if session.host == host]:
            session.die(SILENCE_S if silent else 0.0)

    def disconnect(self, one: str, other: str) -> None:
        """Break the sessions between two hosts, and drop the data in flight."""
        for session in [s for s in self._sessions if s.inbound_link == (other, one)]:
            session.reset_both()

    def revive(self, host: str) -> None:
        """Bring a host back, without its earlier sessions."""
        for session in self._sessions:
            session.on_peer_restart(host)

    def latency(self, sender: str, to: str) -> float:
        """Draw a latency in seconds."""
        least_s, spread_s = self.latency_s
        jitter_s = self.random.random() ** 3 * spread_s
        return least_s + jitter_s + self.delay_s.get((sender, to), 0.0)

    def pair(self, one: str, other: str) -> tuple[SimulatedSession, SimulatedSession]:
        """Create both ends of a new connection."""
        near, far = SimulatedSession(self, one, other), SimulatedSession(self, other, one)
        near.other, far.other = far, near
        self._sessions[near] = self._sessions[far] = None
        return near, far

    def forget(self, session: SimulatedSession) -> None:
        self._sessions.pop(session, None)


class SimulatedSession:
    """One end of a connection: a `tremula.net.dialer.Session`."""

    def __init__(self, links: Links, host: str, peer: str) -> None:
        self.host = host
        kind = HolderKind.CLIENT if peer.startswith("client-") else HolderKind.NODE
        key_id = links.key_ids.get(peer, "")
        subject = Subject(name=peer, kind=kind, key_id=key_id) if links.has_certificates else None
        self.peer = PeerIdentity(f"{peer}:0", subject)
        self.close_reason: str | None = None
        self.other: SimulatedSession
        self._links = links
        self._peer = peer
        self._dead = False
        self._reset_at = inf  # when a reset from the other host arrives
        self._is_unknown = False  # whether the other host has lost the session
        self._died_at = inf
        self._unacknowledged_since = inf  # the time of the first unacknowledged send
        self._lost = (0.0, 0.0)  # incoming data: when lost, and when retransmitted
        self._incoming: deque[tuple[float, bytes]] = deque()
        self._wake_at = 0.0
        self._changed = trio.Event()

    @property
    def closed(self) -> bool:
        return self.close_reason is not None

    @property
    def buffered_bytes(self) -> int:
        """The bytes held back by a cut, which looks like a slow peer."""
        if (self.host, self._peer) not in self._links.cut:
            return 0
        return sum(len(data) for _, data in self.other._incoming)

    @property
    def inbound_link(self) -> tuple[str, str]:
        return self._peer, self.host

    def enable_keepalive(self) -> None:
        """Do nothing: every simulated session is monitored."""

    def is_silent(self) -> bool:
        """Return whether production's probes would have found the peer unreachable by now."""
        now = trio.current_time()
        silent_since_s = self._silent_since()
        if silent_since_s < inf:
            probed_s = silent_since_s + PROBES * PROBE_EVERY_S
            return bool(
                now >= min(probed_s, self._unacknowledged_since + SILENT_POLLS * POLL_INTERVAL_S)
            )
        lost_at_s, repeated_at_s = self.other._lost
        return lost_at_s + SILENT_POLLS * POLL_INTERVAL_S <= now < repeated_at_s

    async def receive(self) -> bytes:
        while not self.closed:
            now = trio.current_time()
            if self._reset_at <= now:
                self.close_reason = "connection reset"
                self._links.forget(self)
            elif self._due() <= now:
                await trio.lowlevel.checkpoint()  # first, so that a cancellation loses no data
                if self.closed or self._due() > now:
                    continue
                _, data = self._incoming.popleft()
                if self._incoming:
                    self.wake_receiver()
                if data == _END:
                    self.close_reason = self.close_reason or "closed by the peer"
                    self._links.forget(self)
                return data
            else:
                await self._changed.wait()
                self._changed = trio.Event()
        await trio.lowlevel.checkpoint()
        return b""

    def send_nowait(self, data: bytes) -> None:
        if self.closed or self._dead or not data:
            return
        latency_s = self._links.latency(self.host, self._peer)
        if self._silent_since() < inf:
            self._unacknowledged_since = min(self._unacknowledged_since, trio.current_time())
        else:
            self._unacknowledged_since = inf
        if self._is_unknown or self._has_missed_close():
            self._reset(2 * latency_s)
        elif not self.other._dead:
            if self._links.loss:
                self.other._draw_loss()
            arrival_s = self._put(data, latency_s)
            if self._links.on_send is not None:
                self._links.on_send(self.host, self._peer, data, arrival_s)

    async def drain(self) -> None:
        """Wait until no cut holds back the data that this end has sent."""
        while self.buffered_bytes and not self.closed:  # noqa: ASYNC110 - on virtual time
            await trio.sleep(0.01)
        await trio.lowlevel.checkpoint()

    def close(self, reason: str = "closed") -> None:
        if self.closed or self._dead:
            return
        self.close_reason = reason
        self._put(_END, self._links.latency(self.host, self._peer))
        self._links.forget(self)
        self.wake_receiver()

    def die(self, unnoticed_s: float) -> None:
        """Kill this end, which then sends and receives nothing."""
        self._dead = True
        self._died_at = trio.current_time()
        self._incoming.clear()
        self._links.forget(self)
        self.other._reset(self._links.latency(self.host, self._peer) + unnoticed_s)

    def reset_both(self) -> None:
        """Reset both ends immediately."""
        for end in (self, self.other):
            end._incoming.clear()
            end._reset(0.0)

    def on_peer_restart(self, host: str) -> None:
        """Mark the session as unknown to `host`, if that is the other end and has restarted."""
        if self._peer == host and self.other._dead:
            self._is_unknown = True
            self._reset(KEEPALIVE_S)

    def _has_missed_close(self) -> bool:
        """Return whether the other end's close was lost. Its host answers data with a reset."""
        _, repeated_at_s = self._lost
        is_lost = self.other.closed and trio.current_time() < repeated_at_s
        return is_lost and self._silent_since() == inf

    def _reset(self, after_s: float) -> None:
        self._reset_at = min(self._reset_at, trio.current_time() + after_s)
        self.wake_receiver()

    def wake_receiver(self) -> None:
        """Wake the receiver now, or schedule that for when data or a reset is due."""
        due = min(self._due(), self._reset_at)
        now = trio.current_time()
        if due <= now or self.closed:
            self._changed.set()
        elif due < self._wake_at or self._wake_at <= now:
            self._wake_at = due
            self._links.scheduler.after(due - now, self.wake_receiver)

    def on_healed(self, cut_since_s: float) -> None:
        """Schedule the data that a healed cut dropped for its next retransmission."""
        now = trio.current_time()
        if self._incoming and self._incoming[0][0] <= now:
            lost_at_s = max(cut_since_s, self._incoming[0][0])
            repeats = 1
            while lost_at_s + RETRANSMIT_S * (2**repeats - 1) < now:
                repeats += 1
            self._lost = lost_at_s, lost_at_s + RETRANSMIT_S * (2**repeats - 1)

    def _draw_loss(self) -> None:
        """Perhaps lose an incoming packet and its retransmissions. Later data waits behind it."""
        share = self._links.loss.get(self.inbound_link)
        now = trio.current_time()
        if share is None or now < self._lost[1]:
            return
        repeats = 0
        while self._links.random.random() < share:
            repeats += 1
        self._lost = now, now + RETRANSMIT_S * (2**repeats - 1)

    def _silent_since(self) -> float:
        """Return since when the other host has been unreachable or unable to respond."""
        cut = self._links.cut
        directions = (cut.get(self.inbound_link, inf), cut.get((self.host, self._peer), inf))
        return min(*directions, self.other._died_at)

    def _due(self) -> float:
        """Return when the next data can be received, or infinity if there is none or it is cut."""
        if self._dead or not self._incoming or self.inbound_link in self._links.cut:
            return inf
        return max(self._incoming[0][0], self._lost[1])

    def _put(self, data: bytes, latency_s: float) -> float:
        queue = self.other._incoming
        earliest_s = queue[-1][0] if queue else 0.0
        arrival_s = max(earliest_s, self._links.scheduler.host_time() + latency_s)
        queue.append((arrival_s, data))
        self.other.wake_receiver()
        return arrival_s


class _Listening:
    open = refused_full = refused_handshake = 0
    on_full: Callable[[bool, str], None] | None = None

    def __init__(self, links: Links, host: str, port: int) -> None:
        self.host, self.port = host, port
        self._links = links

    def close(self) -> None:
        self._links.listening.pop((self.host, self.port), None)


class HostNetwork:
    """`cluster.core.net.network.Network` of one host. Addresses are (host, port), whatever was
    bound."""

    is_simulated = True  # so its clients ignore `Connector.redirection`

    def __init__(self, links: Links, host: str) -> None:
        self._links = links
        self._host = host

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        links = self._links
        await trio.sleep(links.latency(self._host, host) + links.latency(host, self._host))
        with trio.move_on_after(CONNECT_TIMEOUT_S):
            directions = {(self._host, host), (host, self._host)}
            while directions & links.cut.keys():  # noqa: ASYNC110 - on virtual time
                await trio.sleep(ATTEMPT_EVERY_S)
            if (host, port) not in links.listening:
                raise ConnectionRefusedError(f"{host}:{port}")
            handler, nursery = links.listening[host, port]
            near, far = links.pair(self._host, host)

            async def serve_session() -> None:
                try:
                    await handler(far)
                finally:
                    far.close()

            try:
                with links.scheduler.on_host(host):
                    nursery.start_soon(serve_session)
            except RuntimeError:  # that node is shutting down
                raise ConnectionRefusedError(f"{host}:{port}") from None
            return near
        raise TimeoutError(ETIMEDOUT, f"{host}:{port}: no response within {CONNECT_TIMEOUT_S} s")

    async def serve(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        handler: Handler,
        nursery: trio.Nursery,
        connections_max: int = CONNECTIONS_MAX,
        *,
        kept_files: int = descriptors.RESERVED_FROM_OTHERS,
        turn_away: Handler | None = None,
    ) -> Listener:
        await trio.lowlevel.checkpoint()
        self._links.listening[self._host, port] = (handler, nursery)
        return _Listening(self._links, self._host, port)
