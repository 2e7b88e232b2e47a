"""Apply an effect unit: the operations that were returned for one event, all of them or none.

Both ways to complete an event apply its effects here: the checkpoint of a partitioned group, and
the ack of a competing group.

`apply_unit` marks the writes as caused by the event, and adds one to their *hop* count, which ends
loops of handlers. If the first operation is a check of what the handler has read, the unit is a
transaction (`contention`). `check_cost` limits the work of one request, measured in stored bytes
and in *steps*, an estimate of the time that it takes to apply.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from functools import partial
from itertools import chain, starmap
from typing import Any, Final

from pubsub import chains, released_loops
from pubsub.apply import Apply
from pubsub.group_state import contention
from pubsub.group_state.conflict_queues import Member
from pubsub.lookup import batch_bytes
from tremula.events import sources
from tremula.events.event import Meta, compress_meta, expand_meta
from tremula.groups.steps import OUTCOME_STEPS_MAX, completion_steps, operation_steps
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import EFFECT_HOPS_MAX, EFFECT_OPERATIONS_MAX, REPLACED_BYTES_MAX
from tremula.values import read_sets
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection, split_hint
from tremula.values.traceparent import normalized

EFFECTS_REFUSED_PREFIX: Final = "effects refused: "
"""The start of the error of a dead letter whose effects were rejected. Stored: do not reword it."""
NO_HINTS_SINCE: Final = 10  # entry version
STORED_BYTES_SINCE: Final = 10
"""The first entry version that limits the stored data that effects and failures touch."""
TRACED_SINCE: Final = 10
"""The first entry version in which a unit may end with the traceparent of its attempt, and in
which the event that ends a job has a traceparent."""
# So few operations cannot exceed the limit, because a value has at most 1.5 MiB (3 << 19).
_UNMEASURED_OPERATIONS_MAX: Final = REPLACED_BYTES_MAX // (3 << 19)
_NESTING: Final = frozenset(("batch", "txn", read_sets.CHECK))  # these contain many keys
_LISTS: Final = (list, tuple)  # faster than a union


def check_cost(
    apply: Apply,
    units: Mapping[int, Any],
    verdicts: Mapping[int, int],
    dead: Set[int],
    reported: Iterable[int] = (),
) -> Rejection | None:
    """Reject the outcomes of several events that together take too many steps, or touch too much
    stored data. The sender splits a rejected request.

    `units` are the parsed effects by revision, and `verdicts` the steps of each event's other work.
    `dead` are the new dead letters, and `reported` the events that are reported as skipped or
    executed. These and the events with effects are read from the log, and `dead` ones are copied.
    """
    if apply.version < STORED_BYTES_SINCE or len(units.keys() | verdicts.keys()) < 2:
        return None
    valid = [unit for unit in units.values() if unit and not isinstance(unit, Rejection)]
    operations = list(chain.from_iterable(valid))
    steps = sum(verdicts.values()) + sum(map(completion_steps, map(len, valid)))
    steps += sum(starmap(operation_steps, operations))
    if steps > OUTCOME_STEPS_MAX:
        return too_costly(f"these outcomes take {steps} steps", OUTCOME_STEPS_MAX)
    looked_up = {*units, *dead, *reported}
    if len(looked_up) < 2:
        return None
    # Reading a byte of the log costs about twice as much as freeing one, and so does copying it.
    read, copied = batch_bytes(apply.connection, looked_up), batch_bytes(apply.connection, dead)
    size = apply.replaced_bytes(operations) + 2 * (read + copied)
    if size <= REPLACED_BYTES_MAX:
        return None
    return too_costly(f"these outcomes touch {size} stored bytes", REPLACED_BYTES_MAX)


def too_costly(cost: str, limit: int) -> Rejection:
    """Return the rejection for a request that has to be split."""
    return Rejection("too_costly", f"{cost}, and the limit is {limit}: send fewer in one request")


def apply_unit(
    apply: Apply,
    revision: int,
    operations: Any,
    hop: int = 1,
    traceparent: str | None = None,
    others: Sequence[int] = (),
    metas: Mapping[int, Meta] | None = None,
    source: str | None = None,
    member: Member | None = None,
    is_uncontended: bool = False,
) -> Any:
    """Apply operations with the event at `revision` as their cause. A Rejection changed nothing.

    `operations` must be valid, or the result of `parse_operations`.
    `hop` is added to the cause's hop count, which limits chains of effects. Jobs pass 0.
    `traceparent` replaces that of the cause. `others` are the other events of its batch.
    `metas` is the result of `Apply.metas_at`, if the caller has many units.
    `source` is the handler or group that returned them. A job's is looked up.
    `member` is the job or step, if it can wait in a conflict queue.
    `is_uncontended` saves a query, if the caller knows that `contention.is_absent` holds.
    """
    if isinstance(operations, Rejection):
        return operations
    # Retention may have deleted the event: the log's size cap does not wait for groups.
    cause = apply.meta_at(revision) if metas is None else metas.get(revision)
    _, correlation_id, _, hops, cause_traceparent = expand_meta(cause)
    hops += hop
    if apply.version < sources.SINCE:
        source = None
    elif not hop:  # a job
        hops, source = _chain_of_job(apply, revision, cause)
    meta = apply.meta
    apply.meta = compress_meta(
        meta[0] if meta else None,  # the actor
        revision if correlation_id is None else correlation_id,
        revision,
        hops,
        traceparent or cause_traceparent,
        source,
    )
    apply.handled_revision = revision if hop else None
    problem = _hops_problem(apply, operations, hop) if hops > EFFECT_HOPS_MAX else None
    result = problem or _run_unit(apply, (revision, *others), operations, member, is_uncontended)
    apply.handled_revision = None
    apply.meta = meta
    return result


def meta_of_job(apply: Apply, job_id: int, traceparent: str | None) -> Meta | None:
    """Return the meta that `apply_unit` gives to the effects of a job."""
    submission = apply.meta_at(job_id)
    _, correlation_id, _, _, first_traceparent = expand_meta(submission)
    hops, source = _chain_of_job(apply, job_id, submission)
    return compress_meta(
        expand_meta(apply.meta)[0],
        job_id if correlation_id is None else correlation_id,
        job_id,
        hops,
        traceparent or first_traceparent,
        source,
    )


def _chain_of_job(apply: Apply, job_id: int, submission: Meta | None) -> tuple[int, str | None]:
    """Return the hop count and the source of a job's effects."""
    row: Any = apply.connection.execute(
        "SELECT g.name, j.name, hops FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id"
        " WHERE j.id = ?",
        (job_id,),
    ).get
    if row is None:
        _, _, _, hops, _ = expand_meta(submission)
        return hops, None
    group, name, hops = row
    if sources.in_meta(submission) == sources.of_hook(name):  # a hook that runs in jobs
        return hops, sources.of_hook(name)
    return hops, sources.of_job(group.removeprefix(QUEUE_PREFIX), name)


def _hops_problem(apply: Apply, operations: Any, hop: int) -> Rejection | None:
    """Reject effects beyond the default hop limit, unless they are exempt from it."""
    if apply.version < chains.SINCE:
        return released_loops.reject_hops(apply)
    if not hop or all(name == read_sets.CHECK for name, _ in operations):
        return None  # they do not make the chain longer
    return chains.ChainReader(apply).check_hops()


def _run_unit(
    apply: Apply,
    events: Sequence[int],
    operations: Any,
    member: Member | None,
    is_uncontended: bool,
) -> Any:
    """Apply writes if any reads before them hold. A conflict changes only who goes next."""
    if apply.version < read_sets.SINCE or not operations or operations[0][0] != read_sets.CHECK:
        return run_atomically(apply, operations)
    check, *writes = operations
    problem = _reads_problem(apply, check)
    problem = problem or contention.validate(apply, events, check, writes, member, is_uncontended)
    return problem or (run_atomically(apply, writes) if writes else None)


def _reads_problem(apply: Apply, check: Any) -> Rejection | None:
    """Reject a read set whose values are too large to compare. Hot path."""
    _, args = check
    reads = args[0] if args else ()
    if not isinstance(reads, _LISTS) or len(reads) <= _UNMEASURED_OPERATIONS_MAX:
        return None
    if (size := apply.replaced_bytes([check])) <= REPLACED_BYTES_MAX:
        return None
    detail = f"the transaction reads {size} stored bytes, and the limit is {REPLACED_BYTES_MAX}"
    return Rejection("limit_exceeded", detail)


def is_traced(apply: Apply, unit: Sequence[Any], length: int) -> bool:
    """Return whether a unit has `length` items, of which the last is a valid traceparent."""
    if len(unit) != length or apply.version < TRACED_SINCE:
        return False
    return unit[-1] is not None and normalized(unit[-1]) == unit[-1]


def operations_of(unit: Any) -> Any:
    """Return the operations in `[revision, operations]` of an ack, or in `[partition, revision,
    operations, ...]` of a checkpoint."""
    return unit[_position_in(unit)]


def revision_of(unit: Any) -> Any:
    """Return the revision of a unit's event."""
    return unit[_position_in(unit) - 1]


def replace_operations(unit: Any, operations: list[Any]) -> None:
    """Replace the operations of a unit."""
    unit[_position_in(unit)] = operations


def _position_in(unit: Any) -> int:
    """Return the index of a unit's operations: 2 in a checkpoint, and 1 in an ack."""
    return 2 if isinstance(unit[1], int) else 1


def parse_operations(operations: Any) -> Any:
    """Return valid operations, or else the Rejection that applying them will have."""
    return validate_operations(operations) or operations


def validate_operations(operations: Any) -> Rejection | None:
    """Validate the shape and the number of operations."""
    if not isinstance(operations, _LISTS) or not _are_operations(operations):
        return malformed("an effect is a list of [operation, arguments]")
    if len(operations) > EFFECT_OPERATIONS_MAX:
        return Rejection("limit_exceeded", f"at most {EFFECT_OPERATIONS_MAX} operations per event")
    return None


def run_atomically(apply: Apply, operations: Sequence[Sequence[Any]]) -> Any:
    """Apply operations atomically. A Rejection changed nothing."""
    if problem := _replaced_problem(apply, operations):
        return problem
    if len(operations) == 1:
        result = apply.run(*operations[0])  # a single rejected operation needs no savepoint
    else:
        result = apply.atomically(partial(_run_all, apply, operations))
    return _without_hint(apply, result) if result.__class__ is Rejection else result


def _without_hint(apply: Apply, rejection: Rejection) -> Rejection:
    """Remove "did you mean" from an error that is stored in a dead letter or a schedule.

    Their readers may have no grant for the suggested name.
    """
    if apply.version < NO_HINTS_SINCE:
        return rejection
    detail, _hint = split_hint(rejection.detail)
    return Rejection(rejection.code, detail)


def _replaced_problem(apply: Apply, operations: Sequence[Any]) -> Rejection | None:
    """Reject effects that replace too many stored bytes. Hot path."""
    if apply.version < STORED_BYTES_SINCE:
        return None
    is_small = len(operations) <= _UNMEASURED_OPERATIONS_MAX and _NESTING.isdisjoint(
        dict(operations)
    )
    if is_small:
        return None
    if (size := apply.replaced_bytes(operations)) <= REPLACED_BYTES_MAX:
        return None
    detail = f"the effects replace {size} stored bytes, and the limit is {REPLACED_BYTES_MAX}"
    return Rejection("limit_exceeded", detail)


def _run_all(apply: Apply, operations: Sequence[Sequence[Any]]) -> Rejection | None:
    for name, args in operations:
        result = apply.run(name, args)
        if isinstance(result, Rejection):
            return result
    return None


def _are_operations(values: Iterable[Any]) -> bool:
    for value in values:
        match value:
            case [name, [*_]] if isinstance(name, str):
                continue
        return False
    return True
