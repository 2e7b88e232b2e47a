"""The extension points of the state machine.

A feature declares its operations as rows of the request table, and all else that it adds to the
replicated state as `PLUGIN` in its `machine_plugin.py`. Hooks run during apply, so they must be
deterministic. They run in the order of the feature list, which is thus part of the entry format.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from tremula.requests.features import load_plugins

if TYPE_CHECKING:
    from apsw import Connection

    from cluster.core.machine.apply_context import ApplyContext
    from pubsub.log import Batch
    from tremula.values.rejection import Rejection

Column = tuple[str, str]
"""The names of a table and of one of its columns."""
OperationCall = tuple[Any, Any]
"""The name and the arguments of an operation, as the client sent them."""


class Nesting(NamedTuple):
    """The layout of a request that contains other operations."""

    contents: Callable[[list[Any]], Iterable[OperationCall]]
    is_atomic: bool = False  # a savepoint can undo all of it
    # `(args, result)`: the arguments without the branches that were not taken
    applied: Callable[[list[Any], Any], list[Any]] | None = None
    # The size of the stored values that it writes again
    rewritten_bytes: Callable[[ApplyContext, list[Any]], int] = lambda apply, args: 0
    # The arguments with digests in the place of compared values (compared_values.py)
    with_digests: Callable[[Any], Any] = lambda args: args


class Compare(NamedTuple):
    """A field that a transaction can compare with a number, by = or !=."""

    since: int  # the entry version that introduced it
    is_equal: Callable[[ApplyContext, str, int], bool]  # (apply, key, operand)
    usage: str  # the error message for another operator


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePlugin:
    """A feature's additions to the state machine."""

    # --- tables ---

    schemas: tuple[str, ...] = ()
    """`CREATE ... IF NOT EXISTS` statements. An empty table must behave like a missing one."""
    id_counters: tuple[Column, ...] = ()
    """The sources of identifiers, which a restore advances."""
    owner_columns: tuple[Column, ...] = ()
    """Principals with rights to a row, which a new token of the same name must not inherit."""
    payer_columns: tuple[Column, ...] = ()
    """Principals in whose name the cluster writes, so that their quotas outlive their tokens."""
    has_sensitive_free_space: tuple[Callable[[Connection], bool], ...] = ()
    """Whether a copy of the state must omit its unused space."""

    # --- life cycle ---

    on_open: tuple[Callable[[ApplyContext], None], ...] = ()
    """A machine was created, at start or from a snapshot."""
    on_upgrade: tuple[Callable[[ApplyContext, int], None], ...] = ()
    """`(apply, previous version)`: the first entry of a newer version begins."""
    on_events: tuple[Callable[[ApplyContext, Batch], None], ...] = ()
    """An entry has appended these events, and can emit no more. Hot path."""
    on_node_removed: tuple[Callable[[ApplyContext, str], None], ...] = ()
    on_members_replaced: tuple[Callable[[Connection, str, list[str]], None], ...] = ()
    """`(connection, node, old members)`: a restore is about to replace them with a new node."""

    # --- keys with a value in the `lease` column; a plain put calls none of these ---

    check_attach: tuple[Callable[[ApplyContext, int, int | None, int], Rejection | None], ...] = ()
    """`(apply, lease, row id or None, size of the value)`: may reject a put before it writes."""
    check_kept: tuple[Callable[[ApplyContext, int, int | None, int], Rejection | None], ...] = ()
    """The same, for a write that keeps the key's lease."""
    on_key_attached: tuple[Callable[[ApplyContext, str, int, bytes, int], None], ...] = ()
    """`(apply, key, lease, value, revision)`, after the put's event."""
    on_key_detached: tuple[Callable[[ApplyContext, str, int, int, str], None], ...] = ()
    """`(apply, key, lease, size of the old value, reason)`, after the change's event."""
    detach_bytes: tuple[Callable[[Connection, Collection[str] | None], int], ...] = ()
    """Estimates the work of the callback above for these keys (None: all), in replaced bytes."""

    # --- operations ---

    txn_items: Mapping[str, Callable[..., Any]] = field(default_factory=dict)
    """The operations that a batch or a transaction may contain."""
    compares: Mapping[str, Compare] = field(default_factory=dict)
    views: Mapping[str, Callable[..., Iterable[Any]]] = field(default_factory=dict)
    """The views that preconditions may name (cluster/core/machine/access/preconditions.py)."""
    nestings: Mapping[str, Nesting] = field(default_factory=dict)
    """By the `nests` column of the request table."""
    wrappers: tuple[str, ...] = ()
    """Operations whose last two arguments are the name and the arguments of another."""
    internal_effects: tuple[str, ...] = ()
    """Operations that a node may put in the place of a handler's effects."""
    data_operations: tuple[str, ...] = ()
    """Frequent operations that, like a put, need not set `Machine.changed_metadata`."""
    bulk_operations: Mapping[str, Callable[..., list[Any]]] = field(default_factory=dict)
    """For data operations: apply the first requests of a series at once, as far as they succeed."""
    weights: Mapping[str, Callable[[bytes], int | None]] = field(default_factory=dict)
    """The extra cost of a packed operation that contains this name (weights.py), or None if the
    name is only a part of its data."""


@cache
def plugins() -> MachinePlugin:
    """Return the plugins of all features, merged. Modules that they import must call it lazily."""
    merged = {each.name: getattr(MachinePlugin(), each.name) for each in fields(MachinePlugin)}
    for plugin in load_plugins("machine_plugin"):
        for name, known in merged.items():
            added = getattr(plugin, name)
            assert set(known).isdisjoint(added), f"two features register the same {name}"
            merged[name] = known + added if isinstance(known, tuple) else known | added
    return MachinePlugin(**merged)
