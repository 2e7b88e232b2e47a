"""The size and the cost of etcd's operations, for quotas and for the leader's batching."""

from itertools import starmap
from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import unpack, unwrapped
from cluster.core.machine.plugins import MachinePlugin, Nesting
from cluster.core.raft.proposals import EXCLUSIVE_WEIGHT, ROWS_WEIGHT
from cluster.features.etcd import items, kept_values
from tremula.values.rejection import Rejection


def _weight(payload: bytes) -> int | None:
    if isinstance(operation := unpack(payload), Rejection):
        return None
    name, args = unwrapped(*operation[2:4])
    if name == "etcd.txn":  # most of its ranges are single keys
        return ROWS_WEIGHT if items.is_costly(args) else 0
    return EXCLUSIVE_WEIGHT if name == "etcd.raise_revision" else None  # it skips revisions


def _kept_bytes(apply: ApplyContext, args: list[Any]) -> int:
    is_counted = apply.version >= kept_values.SINCE
    return kept_values.size_bytes(apply.connection, args) if is_counted else 0


_TXN: Final = Nesting(
    lambda args: starmap(items.as_native, items.parts(args)),
    is_atomic=True,
    applied=lambda args, result: [[], [*items.applied_items(args, *result[2:])]],
    rewritten_bytes=_kept_bytes,
    with_digests=items.with_digests,
)

PLUGIN: Final = MachinePlugin(
    nestings={"etcd": _TXN}, weights={"etcd.txn": _weight, "etcd.raise_revision": _weight}
)
