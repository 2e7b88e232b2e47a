"""The methods of etcd's API that are supported. Every other one is `Unimplemented`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from cluster.gateway.etcd import auth, kv, maintenance
from cluster.gateway.etcd import messages as pb


class Method(NamedTuple):
    """A gRPC method and its JSON paths.

    A unary handler takes a `Call` and a request, and returns the response. A stream's handler takes
    a `Call`, an asynchronous iterator of requests, and a coroutine function that sends a response.
    """

    name: str
    request: Any
    handler: Callable[..., Awaitable[Any]]
    paths: tuple[str, ...]  # below /v3/
    is_stream: bool = False
    is_public: bool = False  # it needs no credentials, and gets no client


METHODS: Final = (
    Method("KV/Range", pb.RangeRequest, kv.range_, ("kv/range",)),
    Method("KV/Put", pb.PutRequest, kv.put, ("kv/put",)),
    Method("KV/DeleteRange", pb.DeleteRangeRequest, kv.delete_range, ("kv/deleterange",)),
    Method("KV/Txn", pb.TxnRequest, kv.txn, ("kv/txn",)),
    Method("KV/Compact", pb.CompactionRequest, kv.compact, ("kv/compaction",)),
    Method("Maintenance/Status", pb.StatusRequest, maintenance.status, ("maintenance/status",)),
    Method("Maintenance/Alarm", pb.AlarmRequest, maintenance.alarm, ("maintenance/alarm",)),
    Method(
        "Cluster/MemberList", pb.MemberListRequest, maintenance.member_list,
        ("cluster/member/list",), is_public=True,
    ),
    Method(
        "Auth/Authenticate", pb.AuthenticateRequest, auth.authenticate, ("auth/authenticate",),
        is_public=True,
    ),
)  # fmt: skip
