"""etcd's errors, and the translation of the cluster's errors into them.

Clients recognize an error by its exact message, so these must never change. An error that
etcd does not have gets the closest gRPC code and a message that starts with `tremula: `.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from tremula.errors import LimitExceeded, OutcomeUnknown, TremulaError


class Code(IntEnum):
    """gRPC's status codes."""

    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


@dataclass(eq=False)
class EtcdError(Exception):
    """The status with which a call fails."""

    code: Code
    text: str


class GrpcStatus(NamedTuple):
    """The arguments of an `EtcdError`, as a constant."""

    code: Code
    text: str


def _error(code: Code, text: str) -> GrpcStatus:
    return GrpcStatus(code, f"etcdserver: {text}")


EMPTY_KEY: Final = _error(Code.INVALID_ARGUMENT, "key is not provided")
KEY_NOT_FOUND: Final = _error(Code.INVALID_ARGUMENT, "key not found")
VALUE_PROVIDED: Final = _error(Code.INVALID_ARGUMENT, "value is provided")
LEASE_PROVIDED: Final = _error(Code.INVALID_ARGUMENT, "lease is provided")
TOO_MANY_OPERATIONS: Final = _error(Code.INVALID_ARGUMENT, "too many operations in txn request")
DUPLICATE_KEY: Final = _error(Code.INVALID_ARGUMENT, "duplicate key given in txn request")
INVALID_SORT_OPTION: Final = _error(Code.INVALID_ARGUMENT, "invalid sort option")
REQUEST_TOO_LARGE: Final = _error(Code.INVALID_ARGUMENT, "request is too large")
COMPACTED: Final = _error(Code.OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION: Final = _error(Code.OUT_OF_RANGE, "mvcc: required revision is a future revision")
NO_SPACE: Final = _error(Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
TOO_MANY_REQUESTS: Final = _error(Code.RESOURCE_EXHAUSTED, "too many requests")
LEASE_NOT_FOUND: Final = _error(Code.NOT_FOUND, "requested lease not found")
LEASE_EXISTS: Final = _error(Code.FAILED_PRECONDITION, "lease already exists")
LEASE_TTL_TOO_LARGE: Final = _error(Code.OUT_OF_RANGE, "too large lease TTL")
USER_EMPTY: Final = _error(Code.INVALID_ARGUMENT, "user name is empty")
AUTH_FAILED: Final = _error(
    Code.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"
)
AUTH_NOT_ENABLED: Final = _error(Code.FAILED_PRECONDITION, "authentication is not enabled")
PERMISSION_DENIED: Final = _error(Code.PERMISSION_DENIED, "permission denied")
INVALID_TOKEN: Final = _error(Code.UNAUTHENTICATED, "invalid auth token")
NO_LEADER: Final = _error(Code.UNAVAILABLE, "no leader")
LEADER_CHANGED: Final = _error(Code.UNAVAILABLE, "leader changed")
STOPPED: Final = _error(Code.UNAVAILABLE, "server stopped")
TIMED_OUT: Final = _error(Code.UNAVAILABLE, "request timed out")
DEADLINE_EXCEEDED: Final = GrpcStatus(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

_EQUIVALENTS: Final = {
    "empty_key": EMPTY_KEY,
    "key_not_found": KEY_NOT_FOUND,
    "too_many_operations": TOO_MANY_OPERATIONS,
    "duplicate_key": DUPLICATE_KEY,
    "revision_compacted": COMPACTED,
    "future_revision": FUTURE_REVISION,
    "disk_full": NO_SPACE,
    "overloaded": TOO_MANY_REQUESTS,
    "unknown_lease": LEASE_NOT_FOUND,
    "lease_exists": LEASE_EXISTS,
    "forbidden": PERMISSION_DENIED,
    "unauthorized": INVALID_TOKEN,
    "no_leader": NO_LEADER,
    "not_leader": NO_LEADER,
    "no_majority": NO_LEADER,
    "unreachable": NO_LEADER,
    "leader_changed": LEADER_CHANGED,
    "stopping": STOPPED,
    "closed": STOPPED,
}
"""By the code of the cluster's error."""
_CLOSEST_CODES: Final = {
    "malformed": Code.INVALID_ARGUMENT,
    "invalid_key": Code.INVALID_ARGUMENT,
    "limit_exceeded": Code.INVALID_ARGUMENT,
    "vetoed": Code.PERMISSION_DENIED,
    "log_full": Code.RESOURCE_EXHAUSTED,
    "quota_exceeded": Code.RESOURCE_EXHAUSTED,
    "node_fault": Code.INTERNAL,
    "etcd_off": Code.UNAVAILABLE,
    "unknown_operation": Code.UNAVAILABLE,
    "unknown_request": Code.UNAVAILABLE,
}


def etcd_error(error: TremulaError) -> EtcdError:
    """Translate an error of the cluster."""
    if (equivalent := _EQUIVALENTS.get(error.code)) is not None:
        return EtcdError(*equivalent)
    if isinstance(error, OutcomeUnknown):
        return EtcdError(*TIMED_OUT)
    if isinstance(error, LimitExceeded) and error.limit in (
        "batch_operations_max",
        "nested_operations",
    ):
        return EtcdError(*TOO_MANY_OPERATIONS)
    code = _CLOSEST_CODES.get(error.code, Code.FAILED_PRECONDITION)
    return EtcdError(code, f"tremula: {error.message()}")
