"""One call of etcd's API, as the function of its method sees it.

The function sends native requests to the cluster through `EtcdCall.request`, with the caller's
credentials and within the caller's deadline. `view` is what the node last reported to this process
about the cluster: its members, leader and term.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from cluster.features.etcd.view import ClusterView
from cluster.gateway.backend.callers import CallerLease, Certificate, GatewayCaller
from cluster.gateway.backend.service import Service
from cluster.gateway.backend.trio_guest import SameThreadClient
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.errors import DEADLINE_EXCEEDED, NO_LEADER, STOPPED, EtcdError, GrpcStatus
from tremula.client.connection.call import ClientCall
from tremula.errors import TremulaError
from tremula.protocol import LOCAL

LONG_READ_MS_MAX: Final = 600_000
"""The timeout of a scan whose caller has no earlier deadline."""
PROBE_INTERVAL_S: Final = 1.0
TIMEOUT_STEP_MS: Final = 50
"""Timeouts are rounded up to this, because the client batches only puts with the same timeout."""


@dataclass(eq=False, slots=True)
class Peer:
    """The client of one connection."""

    address: str
    certificate: Certificate
    disconnect: Callable[[], None]
    streams: set[EtcdCall] = field(default_factory=set)
    is_gone: bool = False

    def end_streams(self, reason: GrpcStatus) -> None:
        """Fail the open streams. NO_LEADER affects only those that asked for a leader."""
        self.is_gone |= reason == STOPPED
        for call in self.streams:
            if call.requires_leader or reason != NO_LEADER:
                call.end(reason)


class EtcdCall:
    """One unary or streaming call. A method that needs no credentials has no caller or client."""

    caller: GatewayCaller
    client: SameThreadClient
    scope: asyncio.Timeout | None = None  # `end` expires it to cancel the handler of a stream
    end_reason: GrpcStatus | None = None
    requires_leader = False
    reserved_bytes = 0
    deadline = inf  # the caller's own, in `monotonic` time
    _request: ClientCall | None = None  # the last request that was sent to the cluster

    def __init__(self, service: Service, view: ClusterView, peer: Peer) -> None:
        self.service = service
        self.view = view
        self.peer = peer

    def lease(self, token: str) -> CallerLease:
        """Lease the client for a token and the peer's certificate."""
        return self.service.lease(token, self.peer.address, self.peer.certificate)

    def request(self, name: str, arguments: list[Any], timeout_ms: int = 0) -> asyncio.Future[Any]:
        """Send a request to the cluster, unless the caller gives up first. Hot path."""
        left_ms = (self.deadline - monotonic()) * 1000
        if self.end_reason is not None or left_ms <= 0:
            raise EtcdError(*(self.end_reason or DEADLINE_EXCEEDED))
        dispatcher = self.client.dispatcher
        timeout_ms = timeout_ms or dispatcher.options.timeout_ms
        if left_ms < timeout_ms:
            timeout_ms = (int(left_ms) // TIMEOUT_STEP_MS + 1) * TIMEOUT_STEP_MS
        result: asyncio.Future[Any] = asyncio.Future()
        self._request = dispatcher.start(name, arguments, partial(_resolve, result), timeout_ms)
        return result

    async def read_long(self, name: str, arguments: list[Any], level: str) -> Any:
        """Send a read whose cost grows with the store, and wait up to the caller's deadline.

        Meanwhile, a short read every second checks that the cluster is available. So an outage
        fails the call after the usual timeout.
        """
        is_available = level == LOCAL or self.view.leader is not None
        read = self.request(name, [*arguments, level], LONG_READ_MS_MAX if is_available else 0)
        try:
            while not (await asyncio.wait([read], timeout=PROBE_INTERVAL_S))[0]:
                await self.request("etcd.status", [level])
            return read.result()
        finally:
            read.cancel()

    def end(self, reason: GrpcStatus = STOPPED) -> None:
        """Cancel the handler of a stream, and fail it. A unary call sends no more requests."""
        if self.end_reason is None:
            self.end_reason = reason
            if self._request is not None:
                self._request.give_up()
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


def _resolve(future: asyncio.Future[Any], result: Any) -> None:
    if future.cancelled():
        return
    if isinstance(result, TremulaError):
        future.set_exception(result)
    else:
        future.set_result(result)
