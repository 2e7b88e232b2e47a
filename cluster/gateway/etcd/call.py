"""A call as its handler sees it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from cluster.features.etcd.view import ClusterView
from cluster.gateway.callers import Caller, CallerLease, Certificate
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.errors import NO_LEADER, STOPPED, Code
from cluster.gateway.service import Service
from tremula.client.asyncio import AsyncioClient
from tremula.protocol import LOCAL

LONG_READ_MS_MAX: Final = 600_000
"""The timeout of a scan whose caller has no earlier deadline."""
PROBE_INTERVAL_S: Final = 1.0


@dataclass(eq=False, slots=True)
class Peer:
    """The client of one connection."""

    address: str
    certificate: Certificate
    disconnect: Callable[[], None]
    streams: set[Call] = field(default_factory=set)
    is_gone: bool = False

    def end_streams(self, reason: tuple[Code, str]) -> None:
        """Fail the open streams. NO_LEADER affects only those that asked for a leader."""
        self.is_gone |= reason == STOPPED
        for call in self.streams:
            if call.requires_leader or reason != NO_LEADER:
                call.end(reason)


class Call:
    """One unary or streaming call. A method that needs no credentials has no caller or client."""

    caller: Caller
    client: AsyncioClient
    scope: asyncio.Timeout | None = None  # in which the handler of a stream runs
    end_reason: tuple[Code, str] | None = None
    requires_leader = False
    reserved_bytes = 0
    timeout_ms = LONG_READ_MS_MAX  # the caller's own

    def __init__(self, service: Service, view: ClusterView, peer: Peer) -> None:
        self.service = service
        self.view = view
        self.peer = peer

    def lease(self, token: str) -> CallerLease:
        """Lease the client for a token and the peer's certificate."""
        return self.service.lease(token, self.peer.address, self.peer.certificate)

    async def read_long(self, name: str, arguments: list[Any], level: str) -> Any:
        """Send a read whose cost grows with the store. It may take until the caller's deadline,
        as long as a short read at the same consistency level succeeds in the usual time."""
        is_available = level == LOCAL or self.view.leader is not None
        # With a margin, so that the caller gets DEADLINE_EXCEEDED instead of this timeout.
        timeout_ms = min(self.timeout_ms + 1_000, LONG_READ_MS_MAX) if is_available else None
        request = self.client.request(name, [*arguments, level], timeout_ms=timeout_ms)
        read = asyncio.ensure_future(request)
        try:
            while not (await asyncio.wait([read], timeout=PROBE_INTERVAL_S))[0]:
                await self.client.request("etcd.status", [level])
            return read.result()
        finally:
            read.cancel()

    def end(self, reason: tuple[Code, str] = STOPPED) -> None:
        """Cancel the handler of a stream, and fail it. A unary call runs to its end."""
        if self.end_reason is None:
            self.end_reason = reason
            if self.scope is not None:
                self.scope.reschedule(0)

    def header(self, revision: int, term: int = 0) -> pb.Message:
        """Return a response header. Its Raft term is the highest that this process has seen."""
        return pb.ResponseHeader(**self.header_fields(revision, term))

    def header_fields(self, revision: int, term: int = 0) -> dict[str, int]:
        """Return the fields of `header`, which a message's constructor accepts more cheaply."""
        view = self.view
        if term > view.term:
            view.term = term
        return {
            "cluster_id": view.cluster_id, "member_id": view.member_id, "revision": revision,
            "raft_term": view.term,
        }  # fmt: skip

    def reserve(self, size: int) -> None:
        """Count memory that the call holds until it ends. Raises Overloaded."""
        self.service.reserve_body_bytes(size)
        self.reserved_bytes += size
