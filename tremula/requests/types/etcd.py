"""Types of the requests with etcd's semantics. Their revisions are those of the key history."""

from typing import Annotated, Any, Literal, NamedTuple, TypedDict

from tremula.requests.types.base import Count, Doc

End = Annotated[
    bytes, Doc("The exclusive end of the range. Empty: only `key`. One NUL byte: no end.")
]
Compare = Annotated[list[Any], Doc("`[key, end, target, operator, operand]`.")]
Item = Annotated[list[Any], Doc("`put`, `delete`, `range` or `txn`, followed by its arguments.")]
RangeOptions = Annotated[
    dict[str, Any],
    Doc(
        "`limit`, `revision`, `sort`, `descending`, `keys_only`, `count_only`, `min_mod`,"
        " `max_mod`, `min_create` and `max_create`; or the `next` of the previous page."
    ),
]
Head = Annotated[int, Doc("The revision of the newest change of a key.")]
StreamId = Annotated[Count, Doc("The id of the request `etcd.watches`.")]
MemberId = Annotated[int, Doc("The id of a member on the etcd port.")]
WatchOptions = list[Literal["prev_kv", "no_put", "no_delete", "resumed"]]


class EtcdHeader(NamedTuple):
    """The position of the key history."""

    revision: Head
    term: int


class EtcdKeyValue(NamedTuple):
    """A key as etcd's clients see it."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: Annotated[int, Doc("0 for none.")]


class EtcdTxnResult(NamedTuple):
    """The outcome of an etcd transaction."""

    revision: Head
    term: int
    succeeded: bool
    results: Annotated[list[Any], Doc("The result of each operation in the branch that ran.")]


class EtcdRange(NamedTuple):
    """A page of a range."""

    revision: Head
    term: int
    kvs: list[EtcdKeyValue]
    more: Annotated[bool, Doc("Whether more keys match, on the next page or beyond `limit`.")]
    total: Annotated[int, Doc("The keys in the range, without filters. Only on the first page.")]
    next: Annotated[dict[str, Any] | None, Doc("The options for the next page, if there is one.")]


class EtcdKeys(NamedTuple):
    """Keys at one revision."""

    revision: Head
    term: int
    kvs: Annotated[
        list[EtcdKeyValue | None],
        Doc("In the order of the request, with null for a missing key. Large values end it early."),
    ]


class EtcdStatus(TypedDict):
    """The state of the key history, and the size of the state."""

    revision: Head
    term: int
    compact_revision: Annotated[int, Doc("The oldest revision that can be read, or -1.")]
    applied_index: int
    size_bytes: int
    used_bytes: int
    alarms: Annotated[int, Doc("How many `etcd.alarm` has set.")]


class EtcdHash(TypedDict):
    """A hash of the keys, which is equal on all nodes at one revision."""

    node: str
    revision: Head
    compact_revision: int
    hash: Annotated[int, Doc("It has 32 bits.")]


class LeaseTtls(NamedTuple):
    """The TTLs with which leases were granted."""

    revision: Head
    ttls_ms: Annotated[list[int], Doc("One for each id; 0 if the lease is gone.")]
