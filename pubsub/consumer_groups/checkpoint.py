"""The operation that advances a group: completions, dead letters and effects in one command.

A checkpoint is what Kafka calls an offset commit, and it is atomic. It is rejected unless the
member owns every named partition under the named fencing token. This fences a member that was
paused and does not yet know that it has been replaced. A former owner may commit while it has a
handover (`handovers`).

A partition's *floor* is the revision up to which all of its events are completed. Events that
finish out of order are stored as *completions* above the floor. `record` has the steps: parse the
request (`checkpoint_arguments`), check the owner and the limits, apply each event's effects, and
store the dead letters and the new floors.
"""

from collections.abc import Container, Iterable, Sequence
from itertools import chain
from typing import Any, NamedTuple, Protocol

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups import membership
from pubsub.consumer_groups.capacity import Capacity, dead_letters_full
from pubsub.consumer_groups.checkpoint_arguments import (
    EventEffects,
    Execution,
    PartitionProgress,
    parse_effects,
    parse_progress,
)
from pubsub.consumer_groups.conflicts import Conflicts
from pubsub.consumer_groups.guarded_failures import settle_failure
from pubsub.group_state import contention, handovers, inheritance
from pubsub.group_state import group_tables as tables
from pubsub.group_state.effect_unit import (
    EFFECTS_REFUSED_PREFIX,
    apply_unit,
    check_cost,
)
from pubsub.group_state.group_tables import DeadLetter, Group, unknown_group
from tremula.events.calls import OBSOLETE
from tremula.events.event import Meta
from tremula.groups.assignment import Partition
from tremula.groups.steps import DEAD_LETTER_STEPS, REPORT_STEPS
from tremula.limits.events import (
    COMPLETIONS_MAX,
    DEAD_LETTERS_MAX,
    INTEGER_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


class CheckpointOutcome(NamedTuple):
    """The results of a checkpoint besides its progress."""

    refused: list[list[Any]]  # [[partition, revision, code, detail], ...]
    dead_letters: list[DeadLetter]  # events that became dead letters
    skipped: list[DeadLetter]  # failed events that were not dead-lettered
    executed: list[Execution]  # successful attempts to report


class CommitRules(Protocol):
    """Lets the caller veto the effects of single events. Hooks on a key prefix use this."""

    retried: dict[int, Meta]  # completed events that have run again, each with its meta

    def admit(self, revisions: Sequence[int]) -> bool:
        """Return whether the effects of an event or a batch apply, or else are discarded."""

    def fail(self, revisions: Sequence[int], error: str) -> None:
        """Note that their effects were rejected, before those of later events are admitted."""


class _StoredPartition(NamedTuple):
    """A partition as it was before the checkpoint. It knows only the events that this names."""

    row: Partition
    newest_completion: int  # or 0
    completions: set[int]
    mark: int = 0  # all events up to here are completed, even above the floor (`inheritance`)
    waiting: Container[int] = ()  # the exceptions to `mark`
    retried: Container[int] = ()  # see `CommitRules`

    def ignores(self, revision: int) -> bool:
        """Return whether an outcome of this event was applied before."""
        return self.is_completed(revision) and revision not in self.retried

    def is_completed(self, revision: int) -> bool:
        if revision <= self.row.floor or revision in self.completions:
            return True
        return revision <= self.mark and revision not in self.waiting


def checkpoint(
    apply: Apply, group: Any, member: Any, partitions: Any, effects: Any, chains: Any = None
) -> list[list[Any]] | Rejection:
    """Record the progress of `member` in `group`, and apply the effects of its handlers.

    `partitions` is a list of `[partition, token, floor, done, release, completed_count, dead]`.
    Every event up to `floor`, and those in `done`, are completed. `completed_count` counts the
    events handled since the last checkpoint. `dead` lists the dead-lettered ones as `[revision,
    attempts, error]`, optionally with their failures as a fourth item (`failures.to_wire`).
    `release` releases a partition that another member is waiting for. An optional eighth item lists
    failed events that were skipped, in the format of `dead`. An optional ninth lists `[revision,
    attempts, duration_ms, events]` for completed events. `record` returns both lists.

    `effects` is a list of `[partition, revision, [[operation, args], ...]]`, each for an event that
    this checkpoint completes. An optional fourth item lists the other events of the same batch,
    which are dead-lettered together with it.

    `chains` is a list of `[partition, revision, ...]`, each with the events of one key in the order
    in which they ran. If one has a transaction conflict, it and the later ones stay uncompleted.

    A checkpoint may be retried: floors never decrease, and the effects of events that were
    completed before are ignored.

    Returns `[[partition, revision, code, detail], ...]` for rejected effects. Such an event had no
    effect and is now a dead letter, unless it has conflicted.
    """
    outcome = record(apply, group, member, partitions, effects, chains)
    return outcome if isinstance(outcome, Rejection) else outcome.refused


def record(
    apply: Apply,
    group: Any,
    member: Any,
    partitions: Any,
    effects: Any,
    chains: Any = None,
    rules: CommitRules | None = None,
    orders: Any = None,
) -> CheckpointOutcome | Rejection:
    """Apply a `checkpoint`, and return the outcomes of its events. See `capacity` for `orders`."""
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    progress = parse_progress(apply, partitions)
    if isinstance(progress, Rejection):
        return progress
    units = parse_effects(apply, effects, progress)
    if isinstance(units, Rejection):
        return units
    conflicts = Conflicts.parse(chains, {number: item.done for number, item in progress.items()})
    if isinstance(conflicts, Rejection):
        return conflicts
    stored = _load(apply.connection, row, _named_events(progress, units))
    if retried := rules.retried if rules else {}:
        stored = {number: each._replace(retried=retried) for number, each in stored.items()}
    capacity = _parse_orders(apply, row, orders, progress, stored, units, conflicts)
    if isinstance(capacity, Rejection):
        return capacity
    problem = _refusal(apply, row, member, progress, stored, units, conflicts, capacity)
    if problem is not None:
        return problem

    refused = _apply_effects(apply, units, stored, conflicts, rules, capacity)
    for number, revisions in conflicts.undone.items():
        progress[number] = progress[number].without(revisions)
    letters, skipped = _settle_failures(apply, row, progress, stored, refused)
    held = tables.store_dead_letters(apply, row.id, letters)
    token = _store_progress(apply.connection, row, progress, stored)
    if token != row.token:
        tables.record_change(apply, row.name)
    completed = -len(refused)
    for item in progress.values():
        if retried or _advances(item, stored[item.partition]):
            completed += item.completed_count
    apply.completed_events += completed
    apply.connection.execute(
        "UPDATE consumer_groups SET token = ?, completed = completed + ?, dead = dead + ?,"
        " dead_held = dead_held + ? WHERE id = ?",
        (token, max(0, completed), len(letters), held, row.id),
    )
    refused_revisions = dict.fromkeys(revision for _, revision, _, _ in refused)
    executed = [
        each
        for item in progress.values()
        for each in item.executed
        if each.revision not in refused_revisions
        and not stored[item.partition].ignores(each.revision)
    ]
    return CheckpointOutcome(
        refused + conflicts.rows, [letter for _, letter in letters], skipped, executed
    )


def leave_after(
    apply: Apply, member: Any, group: Any, partition: Any, revision: Any
) -> bool | Rejection:
    """Remove a member from a group if an event is completed, and return whether it is."""
    if not (isinstance(member, str) and is_count(partition) and is_count(revision)):
        return malformed("expected a member, a group, a partition and a revision")
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    stored = _load(apply.connection, row, {partition: {revision}}).get(partition)
    if stored is None or not stored.is_completed(revision):
        return False
    membership.leave(apply, member, group)
    return True


def free_dead_letters(group: Group) -> int:
    """Return how many more dead letters a group may hold."""
    return max(0, DEAD_LETTERS_MAX - group.dead_held)


def _parse_orders(
    apply: Apply,
    row: Group,
    orders: Any,
    progress: dict[int, PartitionProgress],
    stored: dict[int, _StoredPartition],
    units: list[EventEffects],
    conflicts: Conflicts,
) -> Capacity | Rejection | None:
    if orders is None:
        return None
    parsed = Conflicts.parse(orders, {number: item.done for number, item in progress.items()})
    if isinstance(parsed, Rejection):
        return parsed
    dead = [(n, each.revision) for n in stored for each in progress[n].dead_letters]
    for number, revision in (*dead, *(unit[:2] for unit in units)):
        if revision not in parsed.positions or parsed.positions[revision][0] != number:
            return malformed("orders: each event with effects or a dead letter must be listed")
    conflicts.share_with(parsed)
    failed = {revision for number, revision in dead if not stored[number].ignores(revision)}
    return Capacity(apply, row, parsed, failed, free_dead_letters(row))


def _settle_failures(
    apply: Apply,
    row: Group,
    progress: dict[int, PartitionProgress],
    stored: dict[int, _StoredPartition],
    refused: list[list[Any]],
) -> tuple[list[tuple[int, DeadLetter]], list[DeadLetter]]:
    """Return the new dead letters with their partitions, and the other events that have failed."""
    failed = [
        (item.partition, letter, is_skipped)
        for item in progress.values()
        for listed, is_skipped in ((item.dead_letters, False), (item.skipped, True))
        for letter in listed
        if not stored[item.partition].ignores(letter.revision)
    ]
    for partition, revision, code, detail in refused:
        letter = DeadLetter(revision, 1, _refusal_text(code, detail))
        failed.append((partition, letter, False))
    letters: list[tuple[int, DeadLetter]] = []
    skipped: list[DeadLetter] = []
    for partition, letter, is_skipped in failed:
        if settle_failure(apply, row, letter, is_skipped=is_skipped):
            letters.append((partition, letter))
        else:
            skipped.append(letter)
    return letters, skipped


def _refusal_text(code: str, detail: str) -> str:
    return f"{EFFECTS_REFUSED_PREFIX}{code}: {detail}"


def _refusal(
    apply: Apply,
    row: Group,
    member: Any,
    progress: dict[int, PartitionProgress],
    stored: dict[int, _StoredPartition],
    units: list[EventEffects],
    conflicts: Conflicts,
    capacity: Capacity | None,
) -> Rejection | None:
    """Return why the whole checkpoint is rejected, or None."""
    letters = sum(len(unit.revisions) for unit in units)
    for item in progress.values():
        before = stored.get(item.partition)
        if before is None or not handovers.may_commit(
            apply, row.id, before.row, member, item.token
        ):
            return Rejection(
                "fenced", f'partition {item.partition} of group "{row.name}" has another owner now'
            )
        newest = max([item.floor, *item.done])
        if newest > apply.revision:
            return malformed(f"revision {newest} is not in the log yet")
        floor = max(conflicts.lowest_floor(item.partition, item.floor), before.row.floor)
        if _count_completions(apply.connection, row, item, before, floor) > COMPLETIONS_MAX:
            return Rejection(
                "limit_exceeded", f"at most {COMPLETIONS_MAX} completions above a floor are kept"
            )
        letters += len(item.dead_letters)
    if capacity is None and letters > free_dead_letters(row):
        # The events stay in the log, and the group waits until dead letters are removed.
        return dead_letters_full(row)
    dead = {letter.revision for item in progress.values() for letter in item.dead_letters}
    reported = [
        revision
        for item in progress.values()
        for revision, _, _, _ in (*item.skipped, *item.executed)
    ]
    # Estimate the cost of applying the checkpoint, so that one request cannot stall the nodes.
    verdicts = dict.fromkeys(reported, REPORT_STEPS) | dict.fromkeys(dead, DEAD_LETTER_STEPS)
    effects = {unit.revision: unit.operations for unit in units}
    return check_cost(apply, effects, verdicts, dead, reported)


def _count_completions(
    connection: apsw.Connection,
    group: Group,
    item: PartitionProgress,
    before: _StoredPartition,
    floor: int,
) -> int:
    """Count the stored and the new completions of a partition above `floor`."""
    count = len([each for each in item.done.keys() - before.completions if each > floor])
    if before.newest_completion > floor:
        count += connection.execute(
            "SELECT count(*) FROM group_completions"
            " WHERE group_id = ? AND partition = ? AND revision > ?",
            (group.id, item.partition, floor),
        ).get
    return count


def _advances(item: PartitionProgress, before: _StoredPartition) -> bool:
    """Return False for a checkpoint that was applied before, so that it is not counted twice."""
    return item.floor > before.row.floor or not all(map(before.is_completed, item.done))


def _apply_effects(
    apply: Apply,
    units: list[EventEffects],
    stored: dict[int, _StoredPartition],
    conflicts: Conflicts,
    rules: CommitRules | None,
    capacity: Capacity | None,
) -> list[list[Any]]:
    """Apply the effects of events that were not completed before, and return the rejected ones."""
    refused: list[list[Any]] = []
    metas = apply.metas_at([unit.revision for unit in units]) | (rules.retried if rules else {})
    is_uncontended = bool(conflicts.positions) and contention.is_absent(apply)
    for unit in units:
        if capacity is not None:
            capacity.admit_before(unit.revision)
        is_undone = unit.revision in conflicts.undone.get(unit.partition, ())
        if is_undone or stored[unit.partition].ignores(unit.revision):
            continue
        if rules is not None and not rules.admit(unit.revisions):
            continue
        result = apply_unit(
            apply,
            unit.revision,
            unit.operations,
            traceparent=unit.traceparent,
            others=unit.revisions[1:],
            metas=metas,
            source=apply.source,
            is_uncontended=is_uncontended,
        )
        if not isinstance(result, Rejection) or result.code == OBSOLETE.code:
            continue
        is_uncontended = False  # it may have reserved keys
        if conflicts.cut(unit.revision, result):
            continue
        if capacity is None or not capacity.returns(unit.revisions, result):
            if rules is not None:
                rules.fail(unit.revisions, _refusal_text(result.code, result.detail))
            refused += [
                [unit.partition, revision, result.code, result.detail]
                for revision in unit.revisions
            ]
    if capacity is not None:
        capacity.admit_rest()
    return refused


def _named_events(
    progress: dict[int, PartitionProgress], units: list[EventEffects]
) -> dict[int, set[int]]:
    """Return the events for which a checkpoint has an outcome, by partition."""
    named = {number: set(item.done) for number, item in progress.items()}
    for number, item in progress.items():
        for revision, _, _, _ in (*item.dead_letters, *item.skipped, *item.executed):
            named[number].add(revision)
    for unit in units:
        named[unit.partition].add(unit.revision)
    return named


def _load(
    connection: apsw.Connection, group: Group, named: dict[int, set[int]]
) -> dict[int, _StoredPartition]:
    """Load the partitions that exist, with what they have completed of the `named` events.

    Waiting keys leave thousands of completions and exceptions. Most events are newer than all of
    those, and need no lookup.
    """
    where = "WHERE group_id = ?1 AND partition = ?2"
    rows: Iterable[Any] = connection.executemany(
        "SELECT partition, owner, token, next_owner, floor,"
        f" (SELECT max(revision) FROM group_completions {where}) FROM group_partitions {where}",
        [(group.id, number) for number in named],
    )
    stored: dict[int, _StoredPartition] = {}
    lookups: list[tuple[int, int, int]] = []
    for number, *columns, newest in rows:
        stored[number] = _StoredPartition(Partition(number, *columns), newest or 0, set())
        if newest:
            lookups += [(group.id, number, each) for each in named[number] if each <= newest]
    query = f"SELECT partition, revision FROM group_completions {where} AND revision = ?3"
    for number, revision in connection.executemany(query, lookups):
        stored[number].completions.add(revision)
    oldest = min(chain.from_iterable(named.values()), default=INTEGER_MAX)
    inherited = inheritance.inherited(connection, group.name, oldest - 1)
    if inherited.last_revision:
        for number, each in stored.items():
            mark = inherited.floor_of(number, group.partitions)
            stored[number] = each._replace(mark=mark, waiting=inherited.waiting)
    return stored


def _store_progress(
    connection: apsw.Connection,
    group: Group,
    progress: dict[int, PartitionProgress],
    stored: dict[int, _StoredPartition],
) -> int:
    """Write floors, completions and releases. Return the group's newest fencing token."""
    token = group.token
    changed: list[Partition] = []
    added: list[tuple[int, int, int]] = []
    for item in progress.values():
        before = stored[item.partition]
        after = before.row._replace(floor=max(item.floor, before.row.floor))
        if before.newest_completion and after.floor > before.row.floor:
            connection.execute(
                "DELETE FROM group_completions WHERE group_id = ? AND partition = ?"
                " AND revision <= ?",
                (group.id, item.partition, after.floor),
            )
        for revision in item.done:
            if revision > after.floor and not before.is_completed(revision):
                added.append((group.id, item.partition, revision))
        if item.release and after.next_owner is not None and item.token == after.token:
            handovers.delete(connection, group.id, item.partition, after.owner)
            token += 1
            after = after._replace(owner=after.next_owner, token=token, next_owner=None)
        if after != before.row:
            changed.append(after)
    if added:
        connection.executemany("INSERT INTO group_completions VALUES(?, ?, ?)", added)
    tables.store_partitions(connection, group.id, changed)
    return token
