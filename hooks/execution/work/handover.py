"""Share a moving partition with other members (docs/adr/0109-handovers.md). This does no I/O.

A former owner keeps only the events that it has started (`keep_started`), and reports their keys
(`held_keys`). The owner queues those events too, and drops the completed ones when their key is
released (`follow_others`). A worker's own earlier attempts hold their keys in the same way.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from hooks.execution.events.partition import Item, KeyQueue, PartitionWork
from hooks.execution.events.states import KeyState
from hooks.execution.events.survivors import Survivor
from hooks.execution.scheduling import suspects
from hooks.execution.scheduling.scheduler import Scheduler
from pubsub.group_reads import Assignment
from pubsub.group_state.handovers import checksum_of
from pubsub.group_state.inheritance import GroupPosition
from tremula.limits.events import COMPLETIONS_MAX, INTEGER_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Postponed

KEPT_WAITING_MAX: Final = COMPLETIONS_MAX // 2
"""The snoozed and retrying events that a former owner keeps. It cannot fold their completions."""


def keep_started(partition: PartitionWork, scheduler: Scheduler) -> None:
    """Drop the events that another member may take. The partition must have stopped reading."""
    partition.drop_shelf()
    free = KEPT_WAITING_MAX
    for key in list(partition.queues.values()):
        kept_to = 0
        if key.events and not partition.is_held(key.events[0]):
            kept_to = surviving_to(key.name, scheduler)
            if not kept_to and free and (count := min(free, _count_waiting(key))):
                kept_to = key.events[count - 1].revision
                free -= count
        partition.drop_after(key, kept_to)
        if not key.events:
            scheduler.update(key)
    for item in partition.open.values():
        item.is_kept = True


def _count_waiting(key: KeyQueue) -> int:
    """Count a key's events up to the last with a delay or a failed attempt.

    That is its first event, unless a conflict has put earlier ones back.
    """
    failed = (number for number, item in enumerate(key.events, 1) if item.attempt > 1)
    return max(failed, default=int(key.is_repeating))


def follow_others(
    partition: PartitionWork,
    scheduler: Scheduler,
    assignment: Assignment,
    completed: Sequence[int],
    inherited: GroupPosition,
    losses: Mapping[int, int],
) -> None:
    """Skip what other members have completed, and continue the keys that they have released."""
    partition.others = assignment.others
    if not partition.others:
        partition.missing_from = INTEGER_MAX
    partition.scanned = max(partition.scanned, assignment.floor)
    partition.completed_above.update(dict.fromkeys(completed))
    partition.is_folded = False
    for key in [each for each in partition.queues.values() if each.state is KeyState.HANDOVER]:
        for item in list(key.events):
            revision = item.revision
            if (
                revision <= assignment.floor
                or (item.is_filtered and not partition.is_held(item))
                or revision in partition.completed_above
                or inherited.covers(key.name, revision)
            ):
                partition.discard(item)
            elif revision in losses:
                assert item.delivery is not None, "it is queued"
                item.attempt = 1 + item.delivery.failures  # it may have been a suspect before
                suspects.isolate(item, losses[revision])
        scheduler.update(key)


def hold_erased(delivery: Delivery, partition: PartitionWork, scheduler: Scheduler) -> None:
    """Queue an erased event that the filter excludes, while a former owner may be running it."""
    name = delivery.order_key
    key = partition.queues.get(name)
    is_own = name in scheduler.survivors or (key and key.state is not KeyState.HANDOVER)
    if not is_own and partition.may_run_elsewhere(name, delivery.revision):
        item = partition.add(delivery, name)
        item.is_filtered = True
        scheduler.update(item.queue)


def note_missing(partitions: Iterable[PartitionWork], revision: int) -> None:
    """Note that former owners may be running events from this one on that cannot be read."""
    for each in partitions:
        if each.others:
            each.missing_from = min(each.missing_from, max(revision, each.scanned + 1))


def surviving_to(key: str, scheduler: Scheduler) -> int:
    """Return the revision up to which a key's events belong to this member for its survivors."""
    survivors = scheduler.survivors.get(key, ())
    return max((each.revision for each in survivors if not each.is_discarded), default=0)


def has_survivors(number: int, scheduler: Scheduler) -> bool:
    return number in map(scheduler.definition.partition_of, scheduler.survivors)


def held_keys(partition: PartitionWork | None, number: int, scheduler: Scheduler) -> set[int]:
    """Return the checksums of the keys that no other member may start in a partition."""
    surviving = map(checksum_of, scheduler.survivors)
    held = {each for each in surviving if each % scheduler.definition.partitions == number}
    if partition is not None:
        held.update(checksum_of(item.key) for item in partition.open.values())
    return held


def prune_survivors(
    partitions: Mapping[int, PartitionWork], position: int, scheduler: Scheduler
) -> None:
    """Discard the survivors that cannot count, and continue the keys that have none left."""
    for name, survivors in list(scheduler.survivors.items()):
        partition = partitions.get(scheduler.definition.partition_of(name))
        key = None if partition is None else partition.queues.get(name)
        for each in _useless(survivors, partition, key, position):
            each.discard()
        survivors[:] = [each for each in survivors if each.is_relevant]
        if not survivors:
            del scheduler.survivors[name]
            if key is not None and key.state is KeyState.HANDOVER:
                scheduler.update(key)


def _useless(
    survivors: list[Survivor], partition: PartitionWork | None, key: KeyQueue | None, position: int
) -> list[Survivor]:
    if partition is None or any(each.token < partition.first_token for each in survivors):
        return survivors
    if key is None or not key.events:
        read_to = max(partition.scanned, position if partition.reading else 0)
        return [each for each in survivors if partition.is_quiet or each.revision <= read_to]
    first = key.events[0]
    if first.is_running:
        return []
    if any(each.revision == first.revision and each.may_count for each in survivors):
        return [each for each in survivors if each.revision < first.revision]
    return survivors  # they have overtaken an event that must run again


def start_survivor(
    name: str, partitions: Mapping[int, PartitionWork], scheduler: Scheduler
) -> Item | None:
    """Give a key's first event the attempt or the delay of its survivor."""
    partition = partitions.get(scheduler.definition.partition_of(name))
    key = None if partition is None else partition.queues.get(name)
    if key is None or key.state is not KeyState.HANDOVER:
        return None
    item = key.events[0]
    survivors = scheduler.survivors.get(name)
    if not survivors:
        return None
    first = survivors[0]
    is_reported = first.is_running or first.outcome is not None
    if first.revision != item.revision or not is_reported or not first.may_count:
        return None
    del survivors[0]
    if not survivors:
        del scheduler.survivors[key.name]
    else:
        survivors[0].follow(first)
    item.attempt = max(item.attempt, first.attempt)
    scheduler.run(item)
    if first.wait and isinstance(first.outcome, Postponed):
        scheduler.repeat([item], first.wait, scheduler.now_ms + first.outcome.delay_ms)
        return None
    if scheduler.shaping and scheduler.shaping.key_rate:
        scheduler.inherit_debt(item)
        scheduler.shaping.key_rate.start(name, scheduler.now_ms)
    item.survivor = first
    scheduler.metrics.attempts += 1
    return item
