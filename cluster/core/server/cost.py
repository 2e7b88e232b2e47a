"""Refuse a request that would take too long to apply: every node applies it without a pause.

A few bytes can ask for much work, so the size of a request does not bound its cost.

The work is estimated in *steps* (tremula/groups/steps.py). Besides batches and transactions, the
costly requests are the two that complete the events of a consumer group:

- `group.settle [group, member, items, units]`, with items `[revision, token, verdict, detail]`;
- `group.checkpoint [group, member, partitions, units]`.

A *unit* holds the operations that a handler returned for one event. The arguments are not validated
yet, so parts of a wrong shape count as nothing.
"""

from typing import Any

import apsw

from cluster.core.machine import state
from cluster.core.machine.nesting import contents
from cluster.core.machine.operations import unwrapped
from cluster.core.machine.plugins import OperationCall
from cluster.core.machine.replaced import may_replace_many, overhead_bytes, replaced_bytes
from tremula.errors import REPLACED_BYTES, LimitExceeded
from tremula.groups.steps import (
    DEAD_LETTER_STEPS,
    REQUEST_STEPS_MAX,
    SAVEPOINT_STEPS,
    SINGLE_ACK_STEPS,
    count_operations,
    operation_steps,
    verdict_steps,
)
from tremula.limits.events import CHECKPOINT_STEPS_MAX, REPLACED_BYTES_MAX
from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.requests import REQUESTS


def check_counts(name: str, args: list[Any], items_max: int) -> None:
    """Refuse a request with too many nested operations or steps, before they are validated.
    `items_max` bounds each list of a batch or a transaction."""
    row = REQUESTS.get(name)
    if row is None or not row.nests:
        return
    calls: list[OperationCall] = [(name, args)]
    steps = 0
    if row.effect:  # a batch or a transaction, whose arguments are lists of items
        for arg in args:
            if isinstance(arg, list) and len(arg) > items_max:
                raise LimitExceeded("batch_operations_max", len(arg), items_max)
    else:
        # Clients fill an acknowledgement up to CHECKPOINT_STEPS_MAX, but it must also fit a single
        # transaction with three full lists.
        count_max = max(CHECKPOINT_STEPS_MAX, 3 * items_max + 1)
        calls = [call for call in contents(row, args) if type(call[1]) is list]
        if (count := sum(count_operations(arguments) for _, arguments in calls)) > count_max:
            raise LimitExceeded("nested_operations", count, count_max)
        match name, args:
            case "group.settle", [_group, _member, items, effects, *_]:
                steps = _settle_steps(items) + _unit_steps(effects)
            case "group.checkpoint", [_group, _member, partitions, effects, *_]:
                steps = DEAD_LETTER_STEPS * _count_dead_letters(partitions) + _unit_steps(effects)
    steps += sum(operation_steps(*call) for call in calls)
    if steps > (steps_max := REQUEST_STEPS_MAX * max(items_max, 1_000) // 1_000):
        raise LimitExceeded("request_steps", steps, steps_max)


def _unit_steps(units: Any) -> int:
    """Estimate completing the events that have effects, without the effects themselves."""
    if type(units) is not list:
        return 0
    parts = (part for unit in units if type(unit) is list for part in unit[1:3])
    several = sum(type(part) is list and len(part) > 1 for part in parts)  # lists of operations
    return SINGLE_ACK_STEPS * len(units) + SAVEPOINT_STEPS * several


def _settle_steps(items: Any) -> int:
    """Estimate the verdicts of `group.settle`."""
    if type(items) is not list:
        return 0
    steps = 0
    for item in items:
        if type(item) is list and len(item) == 4:
            _, _, verdict, argument = item
            if argument is not None or verdict != "ack":
                steps += verdict_steps(verdict, argument)
    return steps


def _count_dead_letters(partitions: Any) -> int:
    """Count the dead letters of a `group.checkpoint`."""
    count = 0
    for row in partitions if type(partitions) is list else ():
        match row:
            case [_partition, _token, _floor, _done, _release, _count, list(dead_letters), *_]:
                count += len(dead_letters)
    return count


def check_replaced_bytes(connection: apsw.Connection, name: str, args: list[Any]) -> None:
    """Refuse a batch or a transaction that frees or compares too many stored bytes. The state
    machine checks effects itself (pubsub/group_state/effect_unit.py)."""
    name, args = unwrapped(name, args)
    if not may_replace_many(name):
        return
    # Skip the lookups if even the largest values, or the whole state, would stay within the limit.
    if sum(len(arg) for arg in args if type(arg) is list) * VALUE_BYTES_MAX <= REPLACED_BYTES_MAX:
        return
    if state.sizes(connection)[0] + overhead_bytes(connection) <= REPLACED_BYTES_MAX:
        return
    size = replaced_bytes(connection, [(name, args)])
    if size > REPLACED_BYTES_MAX:
        raise LimitExceeded(REPLACED_BYTES, size, REPLACED_BYTES_MAX)
