"""The request table: one row for each request of the cluster and each operation of its log.

The client port, the state machine, the clients, the HTTP API and the reference all derive from this
table (docs/adr/0034-typed-requests.md). Each feature declares its rows in one module:

    @Request("delete", MUTATION, "cluster.core.machine.kv:delete", "keys.write key", BOUNDED)
    def delete(key: str, expected_revision: Count | None = None) -> int: ...

Arguments are positional on the wire. One with a default may be null or omitted. One after `*` is
used by the client port and is not logged.

Clients import this package to learn what they may retry, so it must be cheap to import. A row names
its implementation without importing it, and its annotations are resolved on first use: plain names
in `types/base.py`, and `t` as the feature's module in `types/`.
"""

from typing import Final

from tremula.requests.features import FEATURES
from tremula.requests.row import Argument, Growth, Kind, Request

__all__ = ["FEATURES", "REQUESTS", "Argument", "Growth", "Kind", "Request"]

REQUESTS: Final = {row.name: row for feature in FEATURES for row in feature.rows}
_ROWS: Final = REQUESTS.values()

PROPOSED: Final = frozenset(row.name for row in _ROWS if row.kind is Kind.MUTATION)
"""Requests that a node proposes as soon as it receives them."""
URGENT: Final = frozenset(
    name for name in PROPOSED if REQUESTS[name].is_urgent or REQUESTS[name].is_administration
)
"""Those that do not wait behind a client's other writes. They have limits of their own."""
GUARDED: Final = frozenset(row.name for row in _ROWS if row.guard or row.nests)
"""Requests that the client port inspects before it proposes them."""
CHECKED_ON_CURRENT_STATE: Final = frozenset(
    row.name
    for row in _ROWS
    if row.kind is Kind.MUTATION
    and not row.nests
    and not row.effect
    and not row.is_idempotent
    and (row.also or row.for_owner or row.for_deployer or row.permission.endswith("()"))
)
"""Mutations whose required grants depend on the state, so a node must catch up to check them.

A put or a renewal waits for that only if the node does not know its lease.
"""
TRACED: Final = frozenset(
    row.name
    for row in _ROWS
    if row.kind is Kind.MUTATION and (row.effect or row.vetoed) and row.nests != "effects"
)
"""Writes that a client sends with the current trace context. The others are sent by background
tasks, which outlive the span that started them."""
ACTIONS: Final = frozenset(
    row.name for row in _ROWS if row.kind is Kind.ACTION and not row.is_local
)
"""Requests that a node performs in its own name, so apply cannot check the caller's grants."""
MUTATIONS: Final = frozenset(
    row.name for row in _ROWS if row.kind in (Kind.MUTATION, Kind.PARKED) and not row.is_idempotent
)
"""Requests that a client may retry under the same number: the cluster remembers the result."""
READS: Final = frozenset(
    row.name
    for row in _ROWS
    if row.is_idempotent or (not row.changes_state and row.kind is not Kind.ONE_WAY)
)
"""Requests that a client may retry because they change nothing, or are safe to repeat."""
