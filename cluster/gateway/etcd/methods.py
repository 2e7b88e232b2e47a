"""The methods of etcd's API that are supported. `unsupported.py` answers the others."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from cluster.gateway.etcd import auth, kv, leases, maintenance, watch
from cluster.gateway.etcd import messages as pb


class Method(NamedTuple):
    """A gRPC method and its JSON paths.

    A unary handler takes an `EtcdCall` and a request, and returns the response. A stream's handler
    takes an `EtcdCall`, an asynchronous iterator of requests, and a coroutine function that sends a
    response.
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
    Method("Watch/Watch", pb.WatchRequest, watch.watch, ("watch",), is_stream=True),
    Method("Lease/LeaseGrant", pb.LeaseGrantRequest, leases.grant, ("lease/grant",)),
    Method(
        "Lease/LeaseRevoke", pb.LeaseRevokeRequest, leases.revoke,
        ("lease/revoke", "kv/lease/revoke"),
    ),
    Method(
        "Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest, leases.keep_alive, ("lease/keepalive",),
        is_stream=True,
    ),
    Method(
        "Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest, leases.time_to_live,
        ("lease/timetolive", "kv/lease/timetolive"),
    ),
    Method(
        "Lease/LeaseLeases", pb.LeaseLeasesRequest, leases.leases,
        ("lease/leases", "kv/lease/leases"),
    ),
    Method("Maintenance/Status", pb.StatusRequest, maintenance.status, ("maintenance/status",)),
    Method("Maintenance/Alarm", pb.AlarmRequest, maintenance.alarm, ("maintenance/alarm",)),
    Method("Maintenance/Hash", pb.HashRequest, maintenance.hash_, ("maintenance/hash",)),
    Method("Maintenance/HashKV", pb.HashKVRequest, maintenance.hash_kv, ("maintenance/hashkv",)),
    Method(
        "Maintenance/Defragment", pb.DefragmentRequest, maintenance.defragment,
        ("maintenance/defragment",),
    ),
    Method(
        "Maintenance/MoveLeader", pb.MoveLeaderRequest, maintenance.move_leader,
        ("maintenance/transfer-leadership",),
    ),
    Method(
        "Cluster/MemberList", pb.MemberListRequest, maintenance.member_list,
        ("cluster/member/list",), is_public=True,
    ),
    Method(
        "Auth/Authenticate", pb.AuthenticateRequest, auth.authenticate, ("auth/authenticate",),
        is_public=True,
    ),
)  # fmt: skip
