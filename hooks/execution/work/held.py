"""Keep the outcomes that the cluster cannot store yet, so that only their keys wait. No I/O.

The cluster returns an outcome that exceeds the limit of dead letters or a worker's quota
(`pubsub/consumer_groups/capacity.py`). It moves from `finished` to a *hold*, and so do the later
outcomes of its key. The keys of a batch share one hold. A hold returns to `finished` as a whole,
once the node's own state shows that its first outcome may fit. So waiting writes nothing.

A held event counts as unfinished. If its partition must move, it is left to the next owner.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from hooks.execution.events.partition import Item, KeyQueue, PartitionWork
from hooks.execution.events.states import HELD_WAITS, ItemState, KeyState
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.transactions.uncommitted import Uncommitted
from tremula.errors import QuotaExceeded, Rejected
from tremula.values.rejection import Rejection

POLL_MS: Final = 250
_POLLS_PER_TIMER_CHECK: Final = 8  # each held timer needs a query


class Quota(NamedTuple):
    """A worker's quota. What is left of it grows only if one of these does."""

    quota_bytes: int
    reset_ms: int

    def has_grown(self, before: Quota) -> bool:
        return self.quota_bytes > before.quota_bytes or self.reset_ms > before.reset_ms


@dataclass(eq=False, slots=True)
class Hold:
    """An outcome that did not fit, and those that must commit after it."""

    cause: Item
    exceeded: Quota | None  # None if it needs dead letters
    keys: list[KeyQueue]
    items: list[Item] = field(default_factory=list)

    def add(self, item: Item) -> None:
        item.partition.hold(item)
        self.items.append(item)


class HeldOutcomes:
    """The holds of one handler on one member."""

    def __init__(
        self, scheduler: Scheduler, uncommitted: Uncommitted, finished: deque[Item]
    ) -> None:
        self.by_key: dict[KeyQueue, Hold] = {}
        self.poll_ms = 0  # when `release` is due
        self._polls = 0
        self._scheduler = scheduler
        self._uncommitted = uncommitted
        self._finished = finished

    def hold(self, returned: Mapping[int, Rejection]) -> None:
        """Hold the finished events with these revisions, and the others of their keys."""
        tentative = {item for each in self._uncommitted.chains.values() for item in each.tentative}
        outcomes = [i for i in self._finished if i.replaced_by is None and not i.is_filtered]
        for item in outcomes:
            if item.revision in returned and self.hold_of(item) is None:
                self._begin(item, returned[item.revision])
        for item in outcomes:
            if (hold := self.hold_of(item)) is not None:
                item.kept = item.kept if item in tentative else None
                hold.add(item)

    def hold_of(self, item: Item) -> Hold | None:
        """Return the hold of an event's key."""
        key = item.partition.queues.get(item.key)
        return None if key is None else self.by_key.get(key)

    def _begin(self, cause: Item, rejection: Rejection) -> None:
        names = _batched_with(cause) if self._uncommitted.by_partition else [cause.key]
        hold = Hold(cause, _exceeded_quota(rejection), [*map(cause.partition.queue_of, names)])
        self._scheduler.outage.unstored += len(hold.keys)
        for key in hold.keys:
            self.by_key[key] = hold
            key.held_for = KeyState.DEAD_LETTERS if hold.exceeded is None else KeyState.QUOTA
            if key.state not in (KeyState.RETRY, KeyState.SNOOZE):  # those delays must pass too
                self._scheduler.update(key)

    def release(self, free_dead_letters: int, quota: Quota | None, now_ms: int) -> bool:
        """End the holds that may fit or are in the way, oldest first. Return whether any were."""
        self.poll_ms = now_ms + POLL_MS
        self._polls += 1
        checks_timers = self._polls % _POLLS_PER_TIMER_CHECK == 0
        count = len(self.by_key)
        for hold in dict.fromkeys(self.by_key.values()):
            first = hold.cause
            if hold.exceeded is None:
                fits = len(first.others) < free_dead_letters
                free_dead_letters -= fits * (1 + len(first.others))
            else:
                fits = quota is None or quota.has_grown(hold.exceeded)
            if fits:
                self._scheduler.outage.unstored = 0
                self._end(hold, ItemState.FINISHED)
            elif (checks_timers or now_ms >= first.deadline_ms) and first.is_obsolete:
                self._end(hold, ItemState.FINISHED)
                first.effects, first.error, first.took_ms = (), None, None
            elif _must_empty(first.partition) and not any(key.running for key in hold.keys):
                self._end(hold, ItemState.GONE)
        return len(self.by_key) < count

    def forget(self, partition: PartitionWork) -> None:
        """Forget the holds of a partition that is lost."""
        self._free([key for key in self.by_key if key.partition is partition])

    def _end(self, hold: Hold, state: ItemState) -> None:
        for item in hold.items:
            item.partition.end_hold(item, state)
        if state is ItemState.FINISHED:
            self._finished.extend(hold.items)
        self._free(hold.keys)

    def _free(self, keys: Iterable[KeyQueue]) -> None:
        for key in keys:
            del self.by_key[key]
            key.held_for = None
            if key.state in HELD_WAITS:
                self._scheduler.update(key)
        if not self.by_key:
            self._scheduler.outage.unstored = 0


def _must_empty(partition: PartitionWork) -> bool:
    return (
        partition.releasing or partition.is_reordering or (partition.is_former and partition.paused)
    )


def _batched_with(cause: Item) -> list[str]:
    """Return the keys that finished or running batches link with an event's key."""
    in_flight = cause.partition.open
    batches: defaultdict[object, set[str]] = defaultdict(set)
    for item in in_flight.values():
        if item.is_running:
            batches[item.stop].add(item.key)
        elif item.others and item.state is ItemState.FINISHED:
            batches[item] = {item.key, *(in_flight[each].key for each in item.others)}
    names = {cause.key}
    while linked := [each for each, keys in batches.items() if keys & names]:
        names.update(*map(batches.pop, linked))
    return sorted(names)


def _exceeded_quota(rejection: Rejection) -> Quota | None:
    error = Rejected.of(rejection)
    return Quota(error.quota_bytes, error.reset_ms) if isinstance(error, QuotaExceeded) else None
