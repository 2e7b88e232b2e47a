"""The protobuf messages of etcd's v3 API, built from a table of their fields.

The classes live in a private descriptor pool, so they cannot clash with those of an etcd client in
the same process, and no generated code is needed.
"""

from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

type Message = Any
"""An instance of one of the classes below."""

_ENUMS: Final = {
    "EventType": "PUT DELETE",
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "FilterType": "NOPUT NODELETE",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmType": "NONE NOSPACE CORRUPT",
}
_HEADER: Final = "header:ResponseHeader"
# Each field is `name:type`, numbered from 1 unless it ends in `=number`. A type that starts with
# `*` is repeated, and those that start with `|` form the message's oneof, which is named `kind`.
_MESSAGES: Final = {
    "ResponseHeader": "cluster_id:uint64 member_id:uint64 revision:int64 raft_term:uint64",
    "KeyValue": "key:bytes create_revision:int64 mod_revision:int64 version:int64 value:bytes"
    " lease:int64",
    "Event": "type:EventType kv:KeyValue prev_kv:KeyValue",
    "RangeRequest": "key:bytes range_end:bytes limit:int64 revision:int64 sort_order:SortOrder"
    " sort_target:SortTarget serializable:bool keys_only:bool count_only:bool"
    " min_mod_revision:int64 max_mod_revision:int64 min_create_revision:int64"
    " max_create_revision:int64",
    "RangeResponse": f"{_HEADER} kvs:*KeyValue more:bool count:int64",
    "PutRequest": "key:bytes value:bytes lease:int64 prev_kv:bool ignore_value:bool"
    " ignore_lease:bool",
    "PutResponse": f"{_HEADER} prev_kv:KeyValue",
    "DeleteRangeRequest": "key:bytes range_end:bytes prev_kv:bool",
    "DeleteRangeResponse": f"{_HEADER} deleted:int64 prev_kvs:*KeyValue",
    "RequestOp": "request_range:|RangeRequest request_put:|PutRequest"
    " request_delete_range:|DeleteRangeRequest request_txn:|TxnRequest",
    "ResponseOp": "response_range:|RangeResponse response_put:|PutResponse"
    " response_delete_range:|DeleteRangeResponse response_txn:|TxnResponse",
    "Compare": "result:CompareResult target:CompareTarget key:bytes version:|int64"
    " create_revision:|int64 mod_revision:|int64 value:|bytes lease:|int64 range_end:bytes=64",
    "TxnRequest": "compare:*Compare success:*RequestOp failure:*RequestOp",
    "TxnResponse": f"{_HEADER} succeeded:bool responses:*ResponseOp",
    "CompactionRequest": "revision:int64 physical:bool",
    "CompactionResponse": _HEADER,
    "WatchRequest": "create_request:|WatchCreateRequest cancel_request:|WatchCancelRequest"
    " progress_request:|WatchProgressRequest",
    "WatchCreateRequest": "key:bytes range_end:bytes start_revision:int64 progress_notify:bool"
    " filters:*FilterType prev_kv:bool watch_id:int64 fragment:bool",
    "WatchCancelRequest": "watch_id:int64",
    "WatchProgressRequest": "",
    "WatchResponse": f"{_HEADER} watch_id:int64 created:bool canceled:bool compact_revision:int64"
    " cancel_reason:string fragment:bool events:*Event=11",
    "LeaseGrantRequest": "TTL:int64 ID:int64",
    "LeaseGrantResponse": f"{_HEADER} ID:int64 TTL:int64 error:string",
    "LeaseRevokeRequest": "ID:int64",
    "LeaseRevokeResponse": _HEADER,
    "LeaseKeepAliveRequest": "ID:int64",
    "LeaseKeepAliveResponse": f"{_HEADER} ID:int64 TTL:int64",
    "LeaseTimeToLiveRequest": "ID:int64 keys:bool",
    "LeaseTimeToLiveResponse": f"{_HEADER} ID:int64 TTL:int64 grantedTTL:int64 keys:*bytes",
    "LeaseLeasesRequest": "",
    "LeaseStatus": "ID:int64",
    "LeaseLeasesResponse": f"{_HEADER} leases:*LeaseStatus",
    "Member": "ID:uint64 name:string peerURLs:*string clientURLs:*string isLearner:bool",
    "MemberListRequest": "linearizable:bool",
    "MemberListResponse": f"{_HEADER} members:*Member",
    "AlarmRequest": "action:AlarmAction memberID:uint64 alarm:AlarmType",
    "AlarmMember": "memberID:uint64 alarm:AlarmType",
    "AlarmResponse": f"{_HEADER} alarms:*AlarmMember",
    "StatusRequest": "",
    "StatusResponse": f"{_HEADER} version:string dbSize:int64 leader:uint64 raftIndex:uint64"
    " raftTerm:uint64 raftAppliedIndex:uint64 errors:*string dbSizeInUse:int64 isLearner:bool",
    "HashRequest": "",
    "HashResponse": f"{_HEADER} hash:uint32",
    "HashKVRequest": "revision:int64",
    "HashKVResponse": f"{_HEADER} hash:uint32 compact_revision:int64",
    "DefragmentRequest": "",
    "DefragmentResponse": _HEADER,
    "MoveLeaderRequest": "targetID:uint64",
    "MoveLeaderResponse": _HEADER,
    "AuthenticateRequest": "name:string password:string",
    "AuthenticateResponse": f"{_HEADER} token:string",
}


def _describe_field(message: Any, number: int, text: str) -> None:
    name, _, kind = text.partition(":")
    kind, _, explicit = kind.partition("=")
    field = message.field.add(name=name, number=int(explicit or number))
    field.label = field.LABEL_REPEATED if kind[0] == "*" else field.LABEL_OPTIONAL
    if kind[0] == "|":
        field.oneof_index = 0
    kind = kind.lstrip("*|")
    if kind in _ENUMS:
        field.type, field.type_name = field.TYPE_ENUM, f".{kind}.{kind}"
    elif kind in _MESSAGES:
        field.type, field.type_name = field.TYPE_MESSAGE, f".{kind}"
    else:
        field.type = getattr(field, f"TYPE_{kind.upper()}")


def _build_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", syntax="proto3")
    for name, values in _ENUMS.items():  # each in its own scope, because their values overlap
        enum = file.message_type.add(name=name).enum_type.add(name=name)
        for number, value in enumerate(values.split()):
            enum.value.add(name=value, number=number)
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        if "|" in fields:
            message.oneof_decl.add(name="kind")
        for number, text in enumerate(fields.split(), 1):
            _describe_field(message, number, text)
    types = descriptor_pool.DescriptorPool().Add(file).message_types_by_name
    return {name: message_factory.GetMessageClass(types[name]) for name in _MESSAGES}


CLASSES: Final = _build_classes()
globals().update(CLASSES)


def __getattr__(name: str) -> Any:
    """Tell type checkers that this module has attributes which they cannot see."""
    raise AttributeError(f"etcd's API has no message {name}")
