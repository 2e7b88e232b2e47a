"""Types of the requests for keys."""

from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field

from tremula.requests.types.base import Count, Doc, LeaseId, More, Time
from tremula.values.counters import COUNTER_MAX, COUNTER_MIN

Ttl = Annotated[Count, Doc("The time to live. Without it the key never expires.")]
ExpectedRevision = Annotated[
    Count, Doc("The revision of the key's last change, or 0 if the key must not exist.")
]
Amount = Annotated[
    int, Field(ge=COUNTER_MIN, le=COUNTER_MAX), Doc("What to add; may be negative. Default: 1.")
]
RangeEnd = Annotated[
    str, Doc("The exclusive end of the range; empty for no end. Default: only the key `start`.")
]


class KeyRecord(NamedTuple):
    """A key with its value."""

    key: str
    value: Annotated[bytes | None, Doc("Null if only keys were requested.")]
    create_revision: int
    mod_revision: int
    version: int
    expires_ms: Time | None
    lease: Annotated[
        LeaseId, Doc("Present only for a leased key, and if the greeting had `reads_leases`.")
    ] = 0


class KeyRange(NamedTuple):
    """A page of keys, in the order of their UTF-8 bytes."""

    rows: list[KeyRecord]
    more: More
    revision: Annotated[int, Doc("A subscription from the next revision sees all later changes.")]


class Compare(NamedTuple):
    """A condition of a transaction."""

    key: Annotated[str, Doc("For the field `lock`, the name of a lock; the operand is a token.")]
    field: Literal["value", "version", "create_revision", "mod_revision", "exists", "lock"]
    operator: Literal["=", "!=", "<", ">", "<=", ">="]
    operand: bytes | int | bool


class RangeRead(NamedTuple):
    """The summary of a range that a transaction has read."""

    end: Annotated[str, Doc("The exclusive end of the range; empty for no end.")]
    key_count: Count
    size_bytes: Annotated[Count | None, Doc("Of the values. If null, they count as empty.")]
    digest: Annotated[
        bytes,
        Doc(
            "The SHA-256 of, for each key in order: the decimal lengths in bytes of the key and of"
            " its value, each followed by a space, and then the key and the value."
        ),
    ]


class KeyRead(NamedTuple):
    """A key that a transaction has read, or the range that begins there."""

    key: str
    expected: Annotated[
        bytes | int | RangeRead | None,
        Doc("A value below 32 bytes, the SHA-256 of another, a revision, or null if missing."),
    ]


class BatchResult(NamedTuple):
    """The events that a batch appended."""

    first_revision: int
    events: int


class TxnResult(NamedTuple):
    """The outcome of a transaction."""

    succeeded: Annotated[bool, Doc("Whether all conditions held.")]
    results: Annotated[list[Any], Doc("The result of each operation in the branch that ran.")]
