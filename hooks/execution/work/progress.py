"""Decide when a handler's checkpoint is due, what it contains, and how to apply its result.

A *checkpoint* is the write that commits finished events together with their effects. Only one is
pending at a time, and its events stay in flight until the result arrives. A rejection puts them all
back, and a checkpoint without a response is resent unchanged. This module does no I/O.

The sender calls `build`, submits the result, and then calls `on_confirmed` or `on_refused`. If some
events have lost a transaction conflict, it first removes those with `on_conflicts`.
That also removes the outcomes that the cluster cannot store, which then wait in `held.py`.

A checkpoint has one *row* for each partition that advanced. Every event up to the *floor* is done:

    [partition, fencing token, floor, revisions done above the floor, whether it is released,
     number of completed events, dead letters]

The skipped events, the reported executions and the records of webhook attempts may follow.

If a client or another handler may be waiting for a checkpoint, it is sent as soon as the previous
one has returned. Other checkpoints wait for a timer, which spares the log an entry for each event.

A webhook's event is not completed, and its partition is not released, before the records of its
attempts are sent, because the next owner could not supply them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import islice
from math import inf
from typing import Final

from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.events.states import FINISHED
from hooks.execution.work.folding import fold_of, to_fold
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import CHECKPOINT_DELIVERIES_BYTES_MAX, DELIVERIES_KEPT_MAX, HookLimits
from hooks.replicated.attempt_log import ROW_ITEMS
from pubsub.group_state.inheritance import Fold
from tremula.groups.failures import size_of
from tremula.limits.events import CHECKPOINT_EFFECTS_MAX, CHECKPOINT_STEPS_MAX, EXECUTED_MAX
from tremula.values.read_sets import RETRIED
from tremula.values.rejection import Rejection

_DONE: Final = 3  # the position of the completed events in the row of a partition
_COMPLETED: Final = 5  # the position of their count


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """A checkpoint command and the state needed to apply its result."""

    rows: list[list[object]]
    effects: list[list[object]]
    # `[partition, revision, ...]` for the events of each key that may conflict, in the order in
    # which they ran (pubsub/consumer_groups/conflicts.py).
    chains: list[list[int]]
    orders: list[list[int]]  # the same for all events, if those that do not fit may be returned
    items: list[Item]
    floors: list[tuple[PartitionWork, int]]
    record_counts: list[tuple[PartitionWork, int]]  # how many webhook attempts of each are included
    folds: dict[PartitionWork, Fold]  # summaries of the completions above waiting events


class HandlerProgress:
    """Turns the finished events of a `HandlerWork` into checkpoints."""

    def __init__(self, work: HandlerWork, limits: HookLimits, now_ms: int) -> None:
        self.in_flight: Checkpoint | None = None
        self.work = work
        self.delay_ms = limits.checkpoint_ms  # for finished events that nothing waits for
        self.lists_orders = False  # they cost time, so only after a checkpoint has not fitted
        self._limits = limits
        self._awaited_to = 0  # the newest event that a client has waited for
        self._unawaited: Item | None = None  # nothing waits for the finished events up to this one
        self._floors_ms: int | None = now_ms  # since when floor-only updates have waited
        self._costly_max = inf  # events per checkpoint; finite after one that was too costly

    @property
    def is_settled(self) -> bool:
        """Whether every finished event has been checkpointed."""
        return self.in_flight is None and not self.work.finished

    def expedite(self, revision: int) -> bool:
        """Note that a client waits for the events up to `revision`. Return whether that is new."""
        if revision <= self._awaited_to:
            return False
        self._awaited_to = revision
        self._unawaited = None
        return True

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next checkpoint is due, given the current state, or None."""
        work = self.work
        is_full = len(work.finished) >= self._limits.checkpoint_events
        if is_full or self._is_awaited() or self._releasable() or to_fold(work):
            return now_ms
        timers = (
            (self._floors_ms, self._limits.floor_checkpoint_ms),
            (work.outcomes.finished_since_ms, self.delay_ms),
        )
        return min((since + delay for since, delay in timers if since is not None), default=None)

    def build(self, now_ms: int, *, flush: bool = False) -> Checkpoint | None:
        """Return the checkpoint that is due, or None. With `flush`, everything is due."""
        if self.in_flight is not None:
            return None
        if not any(map(self._lags, self.work.partitions.values())):
            self._floors_ms = None
        elif self._floors_ms is None:
            self._floors_ms = now_ms
        if not flush and ((due_ms := self.due_ms(now_ms)) is None or due_ms > now_ms):
            return None
        since_ms = now_ms if self._floors_ms is None else self._floors_ms
        floors_due = flush or now_ms >= since_ms + self._limits.floor_checkpoint_ms
        if floors_due:
            self._floors_ms = now_ms
        records, unrecorded = self._select_records()
        items = self._take_finished(unrecorded)
        by_partition: dict[int, list[Item]] = {}
        for item in items:
            by_partition.setdefault(item.partition.number, []).append(item)
        chains = self.work.transactions.included_chains()
        orders = self._orders(items) if self.lists_orders else []
        may_conflict = {chain[0].partition for chain in orders or chains}
        rows: list[list[object]] = []
        floors: list[tuple[PartitionWork, int]] = []
        record_counts: list[tuple[PartitionWork, int]] = []
        folds = {partition: fold_of(self.work, partition) for partition in to_fold(self.work)}
        for partition in self.work.partitions.values():
            included = by_partition.get(partition.number, [])
            if partition.is_former and not included:  # its handover may have ended
                continue
            floor = partition.floor_below(self.work.position_of(partition), _oldest(partition))
            is_due = flush or partition in folds or (floors_due and self._lags(partition))
            attempts = records.get(partition.number, ())
            is_recorded = len(attempts) == len(partition.attempt_records)
            is_all = is_recorded and len(included) == len(partition.open)
            is_all = is_all and not self.work.scheduler.survivors
            row = self._row(partition, floor, included, now_ms, is_all=is_all, floors_due=is_due)
            if partition in folds:
                row = row or partition.empty_row()
            if attempts and (row is not None or floors_due or unrecorded):
                row = row or partition.empty_row()
                row += [[] for _ in range(ROW_ITEMS - len(row))]
                row.append(attempts)
                record_counts.append((partition, len(attempts)))
            # A conflict lowers the floor, so the row must also list the events below the floor.
            if row is not None and partition in may_conflict:
                row[_DONE] = [item.revision for item in included]
            if row is not None:
                rows.append(row)
                floors.append((partition, floor))
        if not rows:
            return None
        effects = [self._encode_effects(item) for item in items if item.effects]
        self.in_flight = Checkpoint(
            rows=rows,
            effects=effects,
            chains=_encode_chains(chains),
            orders=_encode_chains(orders),
            items=items,
            floors=floors,
            record_counts=record_counts,
            folds=folds,
        )
        return self.in_flight

    def on_conflicts(self, rejected: Mapping[int, Rejection], now_ms: int) -> Checkpoint:
        """Remove the events that were not completed from the pending checkpoint, and return it."""
        sent = self._end()
        self.work.scheduler.now_ms = now_ms
        lowest: dict[PartitionWork, int] = {}
        for item in sent.items:
            if (rejection := rejected.get(item.revision)) is None:
                continue
            lowest[item.partition] = min(lowest.get(item.partition, item.revision), item.revision)
            item.included = False
            # Only the event that conflicted has a detail. The rest are later events of its key.
            if rejection.detail and rejection.code in RETRIED:
                self.work.transactions.on_rejected(item, rejection.code, rejection.detail)
        self.in_flight = replace(
            sent,
            items=[item for item in sent.items if item.revision not in rejected],
            floors=[(p, min(floor, lowest.get(p, floor + 1) - 1)) for p, floor in sent.floors],
        )
        return self.in_flight

    def on_confirmed(self, refused_effects: int, refused_calls: int = 0) -> None:
        """Apply a confirmed checkpoint in which `refused_effects` events had effects rejected.

        The `refused_calls` among them are skipped, like all calls that fail.
        Only the assignment shows whether a released partition has moved, because the member that
        waited for it may have left since.
        """
        sent = self._end()
        self._costly_max *= 2
        self.delay_ms = self._limits.checkpoint_ms
        work, metrics = self.work, self.work.metrics
        revisions: dict[int, list[int]] = {}
        dead_letters = skipped = 0
        for item in sent.items:
            skipped += item.skipped
            dead_letters += item.error is not None and not item.skipped
            if item.state is FINISHED:
                revisions.setdefault(item.partition.number, []).append(item.revision)
        for partition, floor in sent.floors:
            if work.partitions.get(partition.number) is partition:  # otherwise it was lost
                partition.settle(floor, revisions.get(partition.number, ()))
        for partition, count in sent.record_counts:
            partition.attempt_records = dict(islice(partition.attempt_records.items(), count, None))
        work.forget_settled()
        if work.scheduler.outage.unstored and any(map(_is_stored_outcome, sent.items)):
            work.scheduler.outage.unstored = 0
        metrics.checkpoints += 1
        metrics.effects_refused += refused_effects
        if work.definition.keys is not None:  # the key of a failed event is retried
            unhandled = skipped + refused_effects + sum(item.is_filtered for item in sent.items)
            metrics.completed += len(sent.items) - unhandled
            return
        metrics.skipped += skipped + refused_calls
        if work.definition.submits_jobs:  # an event with a job is counted when that ends
            metrics.completed += sum(not item.effects for item in sent.items) - dead_letters
        else:
            metrics.completed += len(sent.items) - dead_letters - refused_effects
        metrics.dead_letters += dead_letters + refused_effects - refused_calls

    def on_refused(self) -> None:
        """Put back the events of a checkpoint that was rejected as a whole."""
        sent = self._end()
        for item in sent.items:
            item.included = False

    def halve(self) -> None:
        """Limit the next checkpoint to half of the pending one, which touched too much data."""
        assert self.in_flight is not None
        self._costly_max = max(1.0, sum(map(_is_costly, self.in_flight.items)) / 2)

    def _orders(self, items: list[Item]) -> list[list[Item]]:
        """Group the events that have run by key, or by partition if they may be in batches."""
        by_partition = self.work.transactions.uncommitted.by_partition
        orders: dict[tuple[PartitionWork, str], list[Item]] = {}
        for item in items:
            if item.replaced_by is None and not item.is_filtered:
                key = "" if by_partition else item.key
                orders.setdefault((item.partition, key), []).append(item)
        return list(orders.values())

    def _is_awaited(self) -> bool:
        """Return whether a client or another handler may be waiting for a finished event."""
        finished = self.work.finished
        if self.work.is_awaited or not finished:
            return bool(finished)
        for item in reversed(finished):
            if item is self._unawaited:
                break
            if _is_costly(item) or item.retry or item.revision <= self._awaited_to:
                return True
            if item.partition.is_former:
                return True
        self._unawaited = finished[-1]
        return False

    def _lags(self, partition: PartitionWork) -> bool:
        """Return whether a partition needs a checkpoint even if none of its events finishes.

        A separate task (`idle_floors.py`) moves the floors past events that do not match.
        """
        if partition.attempt_records:
            return True
        return partition.floor < self.work.matched_to and (
            partition.floor < self.work.position_of(partition)
        )

    def _end(self) -> Checkpoint:
        sent = self.in_flight
        assert sent is not None
        self.in_flight = None
        self._unawaited = None  # after a conflict, it may finish again
        return sent

    def _select_records(self) -> tuple[dict[int, list[object]], set[int]]:
        """Choose the records of webhook attempts that fit into one checkpoint.

        Return them by partition, and the revisions of the events whose records do not all fit.
        """
        selected: dict[int, list[object]] = {}
        unrecorded: set[int] = set()
        size, count = 0, 0
        for partition in self.work.partitions.values():
            for record in partition.attempt_records.values():
                size, count = size + record.size_bytes, count + 1
                if size <= CHECKPOINT_DELIVERIES_BYTES_MAX and count <= DELIVERIES_KEPT_MAX:
                    selected.setdefault(partition.number, []).append(record.fields)
                else:
                    unrecorded.add(record.revision)
        return selected, unrecorded

    def _take_finished(self, unrecorded: set[int]) -> list[Item]:
        """Mark and return the finished events that fit into one command, oldest first."""
        items: list[Item] = []
        size, units, steps, executed, costly = 0, 0, 0, 0, 0
        for item in self.work.finished:
            if item.revision in unrecorded:
                break
            if item.failures:
                size += size_of(item.failures)
            if _is_costly(item):
                size += item.effects_bytes
                units += bool(item.effects)
                steps += sum([effect.steps for effect in item.effects])
                executed += item.took_ms is not None
                costly += 1
                full = (
                    size > self._limits.checkpoint_bytes_max
                    or units > CHECKPOINT_EFFECTS_MAX
                    or steps > CHECKPOINT_STEPS_MAX
                    or executed > EXECUTED_MAX
                    or costly > self._costly_max
                )
                # This never splits a batch, whose newest event goes first and carries its effects.
                if full and items:
                    break
            item.included = True
            items.append(item)
        return items

    def _row(
        self,
        partition: PartitionWork,
        floor: int,
        included: list[Item],
        now_ms: int,
        *,
        is_all: bool,
        floors_due: bool,
    ) -> list[object] | None:
        """Return a partition's row, or None if it has nothing to report.

        `is_all` says that the checkpoint leaves nothing of the partition in flight. With
        `floors_due`, an advanced floor alone is worth a row.
        """
        failed = [item for item in included if item.error is not None]
        bytes_max = self._limits.error_bytes_max
        dead_letters = [item.dead_letter(bytes_max, now_ms) for item in failed if not item.skipped]
        row = partition.row(
            floor,
            [item.revision for item in included],
            dead_letters,
            is_all=is_all,
            floors_due=floors_due,
        )
        if row is None:
            return None
        if self.work.definition.filter is not None:
            row[_COMPLETED] -= sum(item.is_filtered for item in included)
        skipped = [item.dead_letter(bytes_max, now_ms) for item in failed if item.skipped]
        executed = [item.execution_row() for item in included if item.took_ms is not None]
        if executed:
            row += [skipped, executed]
        elif skipped:
            row.append(skipped)
        return row

    def _encode_effects(self, item: Item) -> list[object]:
        """Return `[partition, revision, effects]`. A batch's effects go under its newest event.

        The batch's other revisions and the trace context follow, if there are any.
        """
        operations = [effect.to_wire() for effect in item.effects]
        unit: list[object] = [item.partition.number, item.revision, operations]
        if item.traceparent is not None:
            unit += [list(item.others), item.traceparent]
        elif item.others:
            unit.append(list(item.others))
        return unit

    def _releasable(self) -> bool:
        """Return whether a partition that must go to another member has finished all events."""
        return not self.work.scheduler.survivors and any(
            partition.releasing and not partition.unfinished
            for partition in self.work.partitions.values()
        )


def _encode_chains(chains: list[list[Item]]) -> list[list[int]]:
    return [[chain[0].partition.number, *(item.revision for item in chain)] for chain in chains]


def _is_stored_outcome(item: Item) -> bool:
    """Return whether the commit of an event suggests that those of other keys may commit too."""
    needed_nothing = item.guard or item.skipped or item.is_filtered or item.replaced_by
    return bool(item.effects) or not needed_nothing


def _oldest(partition: PartitionWork) -> list[int]:
    """Return the revisions of the events that may hold the floor after the next checkpoint."""
    shelved = [partition.shelf.oldest()] if partition.shelf.keys else []
    for revision in sorted(partition.open):
        item = partition.open[revision]
        if not item.included and not item.retry:
            return [revision, *shelved]
    return shelved


def _is_costly(item: Item) -> bool:
    """Check whether an outcome makes writes or events, for which the cluster reads its event."""
    return bool(item.effects) or item.error is not None or item.took_ms is not None
