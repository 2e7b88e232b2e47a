"""Apply entries of version 1, which an old log may have right after its cluster was formed.

Such a log starts at version 3. But a node that was killed between creating its state and recording
that version wrote version 1 whenever it led before all members had connected. In such an entry some
operations lack their newest arguments, and operations that are not named here are unknown. No node
writes operations in version 1 today, but these entries may stay in a log for a long time.

`version_1_operations` derives the old operations from the current ones. Each wrapper replaces an
argument that version 1 did not accept with None, so that the current function rejects it too. The
numbers are how many arguments or items version 1 allowed.
"""

from collections.abc import Mapping
from typing import Any, Final, Protocol, Self

from cluster.core.machine import publishing, transactions
from cluster.core.machine.apply_context import ApplyContext
from hooks.replicated.trigger import trigger
from pubsub import groups
from pubsub.consumer_groups.checkpoint import checkpoint

VERSION: Final = 1
TRIGGER_BYTES_MAX: Final = 256 * 1024

_UNCHANGED: Final = (
    "put", "delete", "batch", "kv.expire", "group.remove", "group.keepalive", "group.leave",
    "group.expire", "group.discard", "session.open", "session.close", "session.expire",
)  # fmt: skip


class _Replaceable(Protocol):
    def _replace(self, *, function: Any = ..., arguments_max: int = ...) -> Self: ...


def version_1_operations[Operation: _Replaceable](
    operations: Mapping[str, Operation],
) -> dict[str, Operation]:
    """Return the operations as they were in version 1."""
    changed = {
        "txn": operations["txn"]._replace(function=_txn),
        "publish": operations["publish"]._replace(arguments_max=5),
        "publish_batch": operations["publish_batch"]._replace(function=_publish_batch),
        "group.define": operations["group.define"]._replace(function=_define, arguments_max=5),
        "group.join": operations["group.join"]._replace(arguments_max=3),
        "group.checkpoint": operations["group.checkpoint"]._replace(function=_checkpoint),
        "group.seek": operations["group.seek"]._replace(function=_seek),
        "hook.trigger": operations["hook.trigger"]._replace(function=_trigger, arguments_max=3),
    }
    return {**{name: operations[name] for name in _UNCHANGED}, **changed}


def _invalidate_overlong(items: Any, length_max: int, first: str | None = None) -> Any:
    """Make overlong items malformed. With `first`, only items that begin with it are affected."""
    if not isinstance(items, list):
        return items
    return [
        None
        if isinstance(each, list) and len(each) > length_max and first in (None, each[0])
        else each
        for each in items
    ]


def _txn(apply: ApplyContext, compares: Any, *branches: Any) -> Any:
    return transactions.txn(
        apply, compares, *(_invalidate_overlong(b, 6, "publish") for b in branches)
    )


def _publish_batch(apply: ApplyContext, items: Any) -> Any:
    return publishing.publish_batch(apply, _invalidate_overlong(items, 5))


def _define(
    apply: ApplyContext, group: Any, pattern: Any, partitions: Any, start: Any, version: Any
) -> Any:
    return groups.define(apply, group, pattern, partitions, _start(start), version)


def _seek(apply: ApplyContext, group: Any, start: Any) -> Any:
    return groups.seek(apply, group, _start(start))


def _start(start: Any) -> Any:
    return None if isinstance(start, list) else start  # a time was not a valid start yet


def _checkpoint(apply: ApplyContext, group: Any, member: Any, partitions: Any, effects: Any) -> Any:
    partitions, effects = _invalidate_overlong(partitions, 7), _invalidate_overlong(effects, 3)
    return checkpoint(apply, group, member, partitions, effects)


def _trigger(apply: ApplyContext, topic: Any, key: Any, payload: Any) -> Any:
    is_large = isinstance(payload, bytes) and len(payload) > TRIGGER_BYTES_MAX
    return trigger(apply, topic, key, None if is_large else payload)
