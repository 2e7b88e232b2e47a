"""Requests for keys and transactions.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    ALL_EFFECTS,
    BOUNDED,
    BY_CONTENT,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    READ,
    SEARCH,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import keys as t
    from tremula.requests.types.base import AfterName, Count, LeaseId, Limit, Operation, Revision


@Request(
    "put",
    MUTATION,
    "cluster.core.machine.kv:put",
    "keys.write key",
    GROWS,
    effect=True,
    vetoed="put",
    in_series=True,
    also="lease",
    arguments_since=(10, 14),
)
def put(
    key: str,
    value: bytes,
    ttl_ms: t.Ttl | None = None,
    expected_revision: t.ExpectedRevision | None = None,
    lease: LeaseId | None = None,
    keep_ttl: bool | None = None,
) -> Revision:
    """Write a key. It may have either a TTL or a lease, and is deleted when that ends. Writing it
    without its lease detaches it. With `keep_ttl`, an existing key keeps its TTL or lease, and
    `ttl_ms` or `lease` applies only to a new one."""


@Request(
    "delete",
    MUTATION,
    "cluster.core.machine.kv:delete",
    "keys.write key",
    BOUNDED,
    effect=True,
    vetoed="delete",
)
def delete(key: str, expected_revision: t.ExpectedRevision | None = None) -> int:
    """Delete a key. Return the revision, or 0 if the key did not exist."""


@Request(
    "increment",
    MUTATION,
    "cluster.core.machine.counters:increment",
    "counter()",
    GROWS,
    since=13,
    effect=True,
    vetoed="put",
    also="lease",
    arguments_since=(14, 14),
)
def increment(
    key: str,
    amount: t.Amount | None = None,
    ttl_ms: t.Ttl | None = None,
    lease: LeaseId | None = None,
) -> t.KeyRecord:
    """Add to the decimal integer in a key, and return the key with its new value. A missing key
    counts as 0 and gets `ttl_ms` or `lease`. An existing one keeps its own. Any other value, or a
    sum beyond 64 bits, is rejected with `invalid_counter`."""


@Request(
    "batch",
    MUTATION,
    "cluster.core.machine.transactions:batch",
    "items()",
    BY_CONTENT,
    effect=True,
    nests="items",
    vetoed=ALL_EFFECTS,
)
def batch(items: list[Operation]) -> t.BatchResult:
    """Apply several operations atomically. It takes the same operations as `txn`."""


@Request(
    "txn",
    MUTATION,
    "cluster.core.machine.transactions:txn",
    "txn()",
    BY_CONTENT,
    effect=True,
    nests="branches",
    vetoed=ALL_EFFECTS,
    arguments_since=(13,),
)
def txn(
    compares: list[t.Compare],
    success: list[Operation],
    failure: list[Operation] | None = None,
    traceparents: list[str | None] | None = None,
) -> t.TxnResult:
    """Run `success` if all comparisons hold, and otherwise `failure`, atomically. An item is a
    request name followed by its arguments: `put`, `delete`, `increment`, `publish`,
    `publish_later`, `emit`, `respond`, `job.submit`, `workflow.signal`, `get`, or `range`, which
    returns `[rows, more]`. A `lock` comparison with `=` is true while that token holds the lock.
    `traceparents` gives each item of `success` a trace context of its own."""


@Request(
    "kv.check",
    MUTATION,
    "cluster.core.machine.read_sets:check",
    "read_set()",
    BOUNDED,
    since=13,
    effect=True,
)
def kv_check(
    reads: list[t.KeyRead], reserve_ms: Count | None = None, read_only: list[Count] | None = None
) -> None:
    """Reject with `conflict` unless the keys are as they were read. As the first effect of an event
    or a job, it makes the others a transaction, which runs again after a conflict. The keys are
    then reserved for `reserve_ms` against the transactions of newer events, and after several
    conflicts other writes to them are delayed. `read_only` has the positions of the reads whose
    keys are not reserved. The node sets it if the caller may not write all of them."""


@Request("kv.expire", INTERNAL, "cluster.core.machine.kv:expire", "", BOUNDED)
def kv_expire(steady_ms: Count, keys_max: Count | None = None) -> int:
    """Remove expired keys, and return their number."""


@Request("get", READ, "cluster.core.server.keys:get", "keys.read key", in_txn=True)
def get(key: str) -> t.KeyRecord | None:
    """Read a key. Return null if it does not exist."""


@Request("range", PAGE, "cluster.core.server.keys:range_", "range()", in_txn=True)
def range_(
    start: str,
    end: t.RangeEnd | None = None,
    limit: Limit | None = None,
    after: AfterName | None = None,
    keys_only: bool | None = None,
) -> t.KeyRange:
    """Read a page of the keys in a range. Keys are ordered by their UTF-8 bytes. For a prefix,
    `end` is `start` with its last code point incremented: skip surrogates, and drop a trailing
    U+10FFFF."""


@Request("count", SEARCH, "cluster.core.server.keys:count", "range()")
def count(start: str, end: t.RangeEnd | None = None) -> int:
    """Count the keys in a range."""
