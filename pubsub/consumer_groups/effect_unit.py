"""The effects of one event: operations that are applied atomically.

Both ways to complete an event apply its effects here: the checkpoint of a partitioned group, and
the ack of a competing group.
"""

from collections.abc import Sequence
from typing import Any, Final

from pubsub.apply import Apply
from pubsub.arguments import malformed
from pubsub.events import compress, expand
from pubsub.limits import EFFECT_HOPS_MAX, EFFECT_OPERATIONS_MAX
from pubsub.rejection import Rejection, split_hint

NO_HINTS_SINCE: Final = 10
"""The entry version from which on a rejected effect suggests no other name. Its error is stored in
a dead letter or a schedule, whose readers may have no grant for that name."""


def apply_unit(apply: Apply, revision: int, operations: Any, hop: int = 1) -> Any:
    """Apply operations with the event at `revision` as their cause. A Rejection changed nothing."""
    meta = apply.meta
    result = _apply_unit(apply, revision, operations, hop)
    apply.meta = meta
    return result


def _apply_unit(apply: Apply, revision: int, operations: Any, hop: int) -> Any:
    problem = problem_of(operations)
    if problem is not None:
        return problem
    # None if retention has deleted the event: a hard cap takes precedence over groups.
    cause = apply.event_at(revision)
    hops = hop + (cause.hops if cause else 0)
    if hops > EFFECT_HOPS_MAX:
        return Rejection("hops_exceeded", f"a chain of more than {EFFECT_HOPS_MAX} effects")
    correlation_id = cause.correlation_id if cause else None
    apply.meta = compress(
        expand(apply.meta)[0],
        revision if correlation_id is None else correlation_id,
        revision,
        hops,
        cause.traceparent if cause else None,
    )
    return run_together(apply, operations)


def operations_of(unit: Any) -> Any:
    """Return the operations in `[revision, operations]` of an ack, or in `[partition, revision,
    operations, ...]` of a checkpoint."""
    return unit[_position_in(unit)]


def replace_operations(unit: Any, operations: list[Any]) -> None:
    """Replace the operations of a unit."""
    unit[_position_in(unit)] = operations


def _position_in(unit: Any) -> int:
    return 2 if isinstance(unit[1], int) else 1


def problem_of(operations: Any) -> Rejection | None:
    """Validate the shape and the number of operations."""
    if not isinstance(operations, list | tuple) or not all(map(_is_operation, operations)):
        return malformed("an effect is a list of [operation, arguments]")
    if len(operations) > EFFECT_OPERATIONS_MAX:
        return Rejection("limit_exceeded", f"at most {EFFECT_OPERATIONS_MAX} operations per event")
    return None


def run_together(apply: Apply, operations: Sequence[Sequence[Any]]) -> Any:
    """Apply operations atomically. A Rejection changed nothing."""
    if len(operations) == 1:
        result = apply.run(*operations[0])  # a single rejected operation needs no savepoint
    else:
        result = apply.atomically(lambda: _run_all(apply, operations))
    if result.__class__ is Rejection and apply.version >= NO_HINTS_SINCE:
        return Rejection(result.code, split_hint(result.detail)[0])
    return result


def _run_all(apply: Apply, operations: Sequence[Sequence[Any]]) -> Rejection | None:
    for name, args in operations:
        result = apply.run(name, args)
        if isinstance(result, Rejection):
            return result
    return None


def _is_operation(value: Any) -> bool:
    return (
        isinstance(value, list | tuple)
        and len(value) == 2
        and isinstance(value[0], str)
        and isinstance(value[1], list | tuple)
    )
