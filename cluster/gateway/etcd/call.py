"""A call as its handler sees it, and the state that all calls share."""

from __future__ import annotations

from cluster.client.asyncio import AsyncioClient
from cluster.gateway.callers import Caller
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.errors import Code
from cluster.gateway.etcd.view import ClusterView
from cluster.gateway.service import Service


class Call:
    """One unary or streaming call. A method that needs no credentials has no caller or client."""

    caller: Caller
    client: AsyncioClient

    def __init__(self, service: Service, view: ClusterView, address: str) -> None:
        self.service = service
        self.view = view
        self.address = address  # of the etcd client
        self.certificate: tuple[str, str] | None = None  # its name and key id
        self.requires_leader = False
        self.is_stream = False
        self.end_reason: tuple[Code, str] | None = None  # set when the port ends a stream
        self.reserved_bytes = 0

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
