"""Estimate the work of applying operations, in steps. One step is about as much as a small put.

An entry is applied without a pause. Clients therefore split their batches by this estimate, and a
node refuses a request whose estimate is too high. Arguments may have any shape here: the state
machine validates them later. Whether a settle or checkpoint is `too_costly` depends on these
numbers, so changing them needs a new entry version.
"""

from collections.abc import Sequence
from typing import Any, Final

REQUEST_STEPS_MAX: Final = 8_000
"""Steps of one request, with the default `batch_operations_max` of 1,000."""
OUTCOME_STEPS_MAX: Final = 5_000
"""Steps of the outcomes of several events that are applied together. More are applied in parts."""
SINGLE_ACK_STEPS: Final = 4  # an ack with a result or with effects
SAVEPOINT_STEPS: Final = 2  # more if it has several effects
REPORT_STEPS: Final = 3  # an event that a checkpoint reports as skipped or executed
DEAD_LETTER_STEPS: Final = 5  # in the checkpoint of a partitioned group
_SUBMIT_STEPS: Final = 3  # plus one for every two options or tags
_LEASED_PUT_STEPS: Final = 6
_CONTENDER_PUT_STEPS: Final = 12  # a leased put that joins the queue of a lock
_CANCEL_STEPS: Final = 8  # for each job
_SIGNAL_STEPS: Final = 16  # it may wake a run
_VERDICT_STEPS: Final = {"ack": SINGLE_ACK_STEPS, "nack": 6, "later": 6, "dead": 6}
_BYTES_PER_STEP: Final = 512  # of a result or an error, which is stored up to three times
_JOB_ITEMS: Final = ("job.submit", "workflow.signal")
_WEIGHTED: Final = (*_JOB_ITEMS, "job.cancel", "batch", "txn")
_LISTS: Final = (list, tuple)
_SCALARS: Final = frozenset((str, bytes, int, type(None)))


def count_operations(arguments: Sequence[Any]) -> int:
    """Count an operation, and each item of its batch or compare of its transaction."""
    count = 1
    for each in arguments:  # half the cost of `sum`
        if isinstance(each, _LISTS):
            count += len(each)
    return count


def completion_steps(effects: int) -> int:
    """Estimate completing an event with this many effects, without the effects themselves."""
    return SINGLE_ACK_STEPS + SAVEPOINT_STEPS * (effects > 1) if effects else 0


def operation_steps(name: object, arguments: Sequence[Any]) -> int:
    """Estimate one operation. Jobs weigh more than keys and events: they have many indexes."""
    if name == "put" and len(arguments) > 4 and arguments[4] is not None:  # it has a lease
        return _leased_put_steps(arguments[0], arguments[4])
    if name not in _WEIGHTED:
        return 1 if _SCALARS.issuperset(map(type, arguments)) else count_operations(arguments)
    if name == "job.submit":  # argument 5 has its options
        return _submit_steps(arguments[5] if len(arguments) > 5 else None)
    if name == "workflow.signal":
        return _SIGNAL_STEPS
    steps = count_operations(arguments)
    if name == "job.cancel":
        return 1 + (steps - 1) * _CANCEL_STEPS
    # Each item, [name, argument, ...], has counted as one step. Add the rest for the heavier kinds.
    return steps + sum(
        operation_steps(item[0], item[1:]) - 1
        for branch in (arguments[1:3] if name == "txn" else arguments[:1])
        if isinstance(branch, _LISTS)
        for item in branch
        if isinstance(item, _LISTS)
        and item
        and (item[0] in _JOB_ITEMS or (item[0] == "put" and len(item) > 5))
    )


def verdict_steps(verdict: object, argument: object) -> int:
    """Estimate one item of `group.settle`. Plain acks are applied in bulk, and count as nothing."""
    if not isinstance(verdict, str) or (verdict == "ack" and argument is None):
        return 0
    text = argument[-1] if isinstance(argument, _LISTS) and argument else argument
    size = len(text) if isinstance(text, str | bytes) else 0
    return _VERDICT_STEPS.get(verdict, 0) + size // _BYTES_PER_STEP


def _leased_put_steps(key: object, lease: object) -> int:
    """A key of the form NAME/LEASE, with its lease in hexadecimal, joins the queue of a lock."""
    name, _, suffix = (key if isinstance(key, str) else "").rpartition("/")
    is_contender = name and isinstance(lease, int) and suffix.lstrip("0") == f"{lease:x}"
    return _CONTENDER_PUT_STEPS if is_contender else _LEASED_PUT_STEPS


def _submit_steps(options: object) -> int:
    if not isinstance(options, dict):
        return _SUBMIT_STEPS
    tags = options.get("tags")
    steps = _SUBMIT_STEPS + (len(options) + (len(tags) if isinstance(tags, _LISTS) else 0)) // 2
    changes_another_job = options.get("if_exists") in ("replace", "reschedule", "cancel")
    return steps + _CANCEL_STEPS * changes_another_job
