"""An in-memory network for transport tests, whose sessions can be delayed in one direction."""

import ssl
from collections import deque

import trio

from cluster.core.net import descriptors
from cluster.core.net.network import CONNECTIONS_MAX, Handler, Listener
from tremula.net.byte_session import PeerIdentity
from tremula.net.dialer import Session


class MemorySession:
    """One end of a connection. Data arrives immediately, unless the test holds it back."""

    def __init__(self, address: str) -> None:
        self.peer = PeerIdentity(address)
        self.other: MemorySession | None = None
        self.close_reason: str | None = None
        self.held = False  # `receive` withholds the data that has arrived
        self.ended = False  # closed by the other side
        self.silent = False  # set by the test
        self._arrived: deque[bytes] = deque()
        self._changed = trio.Event()

    @property
    def closed(self) -> bool:
        return self.close_reason is not None

    @property
    def buffered_bytes(self) -> int:
        return 0

    async def receive(self) -> bytes:
        while not self.closed and (self.held or not (self._arrived or self.ended)):
            await self._changed.wait()
            self._changed = trio.Event()
        await trio.lowlevel.checkpoint()
        if self.closed:
            return b""
        if self._arrived:
            return self._arrived.popleft()
        self.close_reason = "closed by the other side"
        return b""

    def send_nowait(self, data: bytes) -> None:
        if not self.closed and self.other is not None:
            self.other._arrived.append(data)
            self.other._changed.set()

    def enable_keepalive(self) -> None:
        """Do nothing, because only the test can make this session silent."""

    def is_silent(self) -> bool:
        return self.silent

    async def drain(self) -> None:
        await trio.lowlevel.checkpoint()

    def close(self, reason: str = "closed") -> None:
        """Close this end immediately. The other end first receives the data already sent."""
        self.close_reason = self.close_reason or reason
        self._changed.set()
        if self.other is not None:
            self.other.ended = True
            self.other._changed.set()

    def release(self) -> None:
        """Deliver the data that was held back."""
        self.held = False
        self._changed.set()


class _MemoryListener:
    open = accepted = refused_full = refused_handshake = 0

    def __init__(self, network: MemoryNetwork, address: str) -> None:
        self.host, _, port = address.rpartition(":")
        self.port = int(port)
        self._network = network

    def close(self) -> None:
        self._network.handlers.pop(f"{self.host}:{self.port}", None)


class MemoryNetwork:
    """An in-memory `cluster.core.net.network.Network`.

    Data from the addresses in `responses_held`, and to those in `requests_held`, is held back.
    """

    def __init__(self) -> None:
        self.handlers: dict[str, tuple[Handler, trio.Nursery]] = {}
        self.sessions: list[tuple[str, MemorySession]] = []  # (dialled address, dialling end)
        self.responses_held: set[str] = set()
        self.requests_held: set[str] = set()

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        await trio.lowlevel.checkpoint()
        address = f"{host}:{port}"
        if address not in self.handlers:
            raise ConnectionRefusedError(address)
        handler, nursery = self.handlers[address]
        near, far = MemorySession(address), MemorySession("somewhere:1")
        near.other, far.other = far, near
        near.held, far.held = address in self.responses_held, address in self.requests_held
        self.sessions.append((address, near))

        async def run_handler() -> None:
            try:
                await handler(far)
            finally:
                far.close()

        nursery.start_soon(run_handler)
        return near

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
        self.handlers[f"{host}:{port}"] = (handler, nursery)
        return _MemoryListener(self, f"{host}:{port}")

    def dialled(self, address: str) -> list[MemorySession]:
        """Return the open sessions that were dialled to `address`."""
        return [s for dialled, s in self.sessions if dialled == address and not s.closed]
