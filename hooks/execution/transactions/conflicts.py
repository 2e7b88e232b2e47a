"""Run an event again, in order, if its reads no longer hold (docs/adr/0081).

A hook that reads keys is an optimistic transaction. Its *effects* (the writes that it returns)
begin with a *read set*, the list of what it has read. They are committed later, in a *checkpoint*.
`Transactions` takes part at these points:

1. After a success, `prepare` validates the read set, and `repeats_success` compares it with the
   handler's uncommitted writes on this node.
2. `add_finished` appends the event to the *chain* of its key, the events that await their commit.
   An event of a chain is *tentative* if a conflict may still undo it.
3. If the cluster finds a changed value at the commit, `on_rejected` undoes the event.

In both kinds of *conflict*, `_repeat` queues the event again as a *loser*, which uses up no
attempt. The later events of its key do not count either: finished ones return to the queue behind
the loser, and the outcomes of running ones are *stale*. Losers wait in
`scheduling/conflict_queues.py`. This module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

from hooks.execution.events.conflict import Conflict
from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.events.states import ItemState, KeyState
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.transactions import conditional_writes
from hooks.execution.transactions.uncommitted import Uncommitted, read_set
from hooks.ports import Keys
from tremula.effects import Effect
from tremula.limits.keys import WRITE_DELAY_MS_MAX
from tremula.runtime.calls.outcomes import Failed, Succeeded
from tremula.values import read_sets
from tremula.values.read_sets import Read

_FAILURES_REPEATED_MAX: Final = 10  # a function may always fail, while its keys keep changing
_HOLDING_ATTEMPTS: Final = 256  # after one whose client had to wait, or might have
_MALFORMED: Final = Failed(
    "the read set of the effects is malformed", final=True, never_blocks=True
)
_revision_of: Final = attrgetter("revision")


class _NoKeys:
    revision = 0

    def read_key(self, key: str) -> None:
        return None

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> None:
        return None

    def may_read_key(self, key: str) -> bool:
        return False


class Transactions:
    """The conflicts of one handler on one node."""

    def __init__(self, scheduler: Scheduler, finished: deque[Item], keys: Keys | None) -> None:
        """`finished` has the handler's uncommitted events."""
        self._keys: Keys = keys or _NoKeys()
        self.uncommitted = Uncommitted(self._keys, by_partition=scheduler.definition.batch_max > 1)
        self.on_conflict: Callable[[int, str], None] = lambda revision, reason: None
        self._scheduler = scheduler
        self._finished = finished
        self._queues = scheduler.conflicts
        self._holding_left = 0

    def update(self) -> None:
        """Follow a new policy. Batches of an earlier one may still be running."""
        if not self._must_merge_chains:
            return
        if self.uncommitted.chains:  # a pending checkpoint may list them separately
            self.hold_keys()
        else:
            self.uncommitted.by_partition = True

    @property
    def _must_merge_chains(self) -> bool:
        """Whether batches were enabled, and must wait until the chains of keys are committed."""
        return not self.uncommitted.by_partition and self._scheduler.definition.batch_max > 1

    # --- starting ---

    def hold_keys(self) -> None:
        """Let events wait here for the effects before them, instead of inside their function."""
        self._holding_left = _HOLDING_ATTEMPTS
        self._scheduler.awaits_commit = self._awaits_commit

    def _awaits_commit(self, item: Item) -> bool:
        return self.uncommitted.follows(item) > 0 or self._must_merge_chains

    # --- outcomes ---

    def prepare(self, success: Succeeded, took_ms: int) -> tuple[Effect, ...] | Failed:
        """Return the effects to commit for a success that has some. Hot path."""
        effects = success.effects
        if success.used_client:
            self.hold_keys()
        elif self._holding_left and not self._must_merge_chains:
            self._holding_left -= 1
            if not self._holding_left:
                self._scheduler.awaits_commit = None
                self._scheduler.release(KeyState.COMMIT)
        first = effects[0]
        if first.name == read_sets.CHECK and not (
            first.arguments and read_sets.are_reads(first.arguments[0])
        ):
            return _MALFORMED
        return conditional_writes.with_conditions(effects, took_ms)

    def repeats_success(
        self, items: Sequence[Item], effects: Sequence[Effect], took_ms: int
    ) -> bool:
        """Put an attempt's events back if they have lost to another event here. Hot path."""
        reads = read_set(effects)
        if reads is None:
            return False
        _note_run(items, took_ms)
        if items[0].defers:
            return False
        if self._queues.by_name:
            for name in _updated(effects):
                queue = self._queues.by_name.get(name)
                if queue is not None and queue.holds(items[0]):
                    reason = f'an older event of this handler needs the key "{name}"'
                    self._repeat(items, reason, name)
                    return True
        if all(type(expected) is int for _, expected in reads):
            return False
        self._remember(items[-1], reads)
        key = self.uncommitted.changed_key(reads)
        if key is not None:
            reason = f'another event of this handler has changed the key "{key}"'
            self._repeat(items, reason, next(_updated(effects, key), None))
        return key is not None

    def repeats_failure(self, items: Sequence[Item], failure: Failed, took_ms: int) -> bool:
        """Put an event back instead of giving up on it, unless what it read is committed."""
        (item,) = items
        _note_run(items, took_ms)
        repeats = 0 if item.conflict is None else item.conflict.failures
        if repeats >= _FAILURES_REPEATED_MAX or not read_sets.are_reads(failure.reads):
            return False
        key = self.uncommitted.stale_key(failure.reads)
        if key is not None:
            _conflict_of(item).failures += 1
            self._repeat(items, f'it failed, but the key "{key}" was being changed', key)
        return key is not None

    def _remember(self, item: Item, reads: Sequence[Read]) -> None:
        if not self.uncommitted.has_values:
            self.uncommitted.has_values = True
            self.uncommitted.rebuild(self._finished)
        self.uncommitted.remember_reads(item, reads)

    def add_finished(self, items: Iterable[Item]) -> None:
        """Add events that are about to be finished, in the order of their commit. Hot path."""
        for item in items:
            chain = self.uncommitted.add(item)
            if chain is not None and chain.tentative:
                item.kept = item.delivery
                item.effects_bytes += item.size_bytes

    # --- the results of checkpoints ---

    def included_chains(self) -> list[list[Item]]:
        """Return the tentative events of the next checkpoint, for each key in order."""
        chains = (chain.tentative for chain in self.uncommitted.chains.values())
        included = ([item for item in chain if item.included] for chain in chains)
        return [chain for chain in included if chain]

    def may_reopen(self, partition: PartitionWork) -> bool:
        """Return whether a finished event of a partition may have to run again."""
        chains = self.uncommitted.chains.items()
        return any(chain.tentative for (owner, _), chain in chains if owner is partition)

    def on_rejected(self, item: Item, code: str, reason: str) -> None:
        """Handle the first event of a chain that the cluster has not completed."""
        chain = self.uncommitted.chain_of(item)
        if item.state is not ItemState.FINISHED or chain is None:  # its partition was lost
            return
        later = chain.tentative[chain.tentative.index(item) :]
        for each in later:
            each.included = False
        failed = conditional_writes.failed_conditions(item.effects, self._keys)
        if code == read_sets.CONFLICT and failed:
            conflict = _conflict_of(item)
            since = max(item.revision, conflict.conditions_at)
            if conditional_writes.can_never_hold(failed, conflict.conditions, since, self._keys):
                item.effects = conditional_writes.without_conditions(item.effects)
                return
            conflict.conditions = failed
            conflict.conditions_at = self._keys.revision
            self.hold_keys()
        contested = self._contested(item, code, reason, failed)
        for each in sorted(later, key=_revision_of, reverse=True):
            each.partition.reopen(each)
        self._repeat(later, reason, contested, code)

    def on_settled(self) -> None:
        """Follow the removal of events from `finished`."""
        self.uncommitted.rebuild(self._finished)
        self.update()
        self._scheduler.release(KeyState.COMMIT)

    # --- running again ---

    def end_turn(self, items: Sequence[Item]) -> None:
        """Decide whether the keys of events that are about to be finished stay in their queues.

        A key that has written the stored key will probably do so again.
        """
        for item in items:
            queue = self._queues.by_key.get(item.queue)
            if queue is None:
                continue
            queue.last_finished = item
            has_series = len(items) == 1 and item.queue.running > 1
            if has_series or len(item.queue.events) == 1:
                continue
            if len(items) > 1 or queue.size == 1 or queue.name not in {*_updated(item.effects)}:
                self._queues.leave(item.queue)

    def _contested(self, item: Item, code: str, reason: str, failed: Iterable[str]) -> str | None:
        """Return the name of the queue for an event that the cluster has returned, if any."""
        if code == read_sets.RESERVED:
            names = [*_updated(item.effects)]
            known = (name for name in names if name in self._queues.by_name)
            return next(known, names[0] if len(names) == 1 else reason)
        key = next(iter(failed), None) or self.uncommitted.stale_key(read_set(item.effects) or ())
        return next(_updated(item.effects, key), None)

    def _repeat(
        self, items: Sequence[Item], reason: str, contested: str | None, code: str | None = None
    ) -> None:
        """Queue events again. They are at the front of their keys' queues.

        `contested` is the stored key on which they have lost, if they write it. `code` is set if
        the cluster has returned them.
        """
        loser = min(items, key=_revision_of)
        conflict = _conflict_of(loser)
        conflict.is_slow = items[0].run_ms > WRITE_DELAY_MS_MAX
        self._scheduler.metrics.conflicts += 1
        self.on_conflict(items[0].revision, reason)
        name: Hashable = loser.revision if contested is None else contested
        if conflict.is_slow:
            name = (name, "slow")
        before = self._queues.by_key.get(loser.queue)
        had_turn = before is not None and loser.queue in before.in_turn
        queue = self._queues.join(loser.queue, name)
        if (code or had_turn) and not queue.has_lost:
            conflict.lose_turn(self._keys.revision, is_reserved=code == read_sets.RESERVED)
        queue.has_lost |= code is not None or (had_turn and queue is before)
        if self._finished:
            queue.last_finished = self._finished[-1]
        for item in items:
            item.alone |= conflict.is_hopeless  # the rest of its batch may commit
            if item.state is ItemState.RUNNING:
                item.queue.put_back(item)
        for key in dict.fromkeys(item.queue for item in items):
            own = _conflict_of(key.events[0])
            own.reason = reason
            own.count += 1
            key.invalidate_running()
            is_split = conflict.is_hopeless and key is not loser.queue
            self._queues.join(key, key.events[0].revision if is_split else name)
            self._scheduler.update(key)


def _conflict_of(item: Item) -> Conflict:
    if item.conflict is None:
        item.conflict = Conflict(item.revision)
    return item.conflict


def _updated(effects: Sequence[Effect], key: str | None = None) -> Iterator[str]:
    """Yield the keys, and the starts of the ranges, that a transaction both reads and writes.

    With `key`, yield only those that include it.
    """
    written = read_sets.written_keys(effects) or ()
    for start, end in map(read_sets.bounds, read_set(effects) or ()):
        if end is None:
            if start in written and key in (None, start):
                yield start
            continue
        is_written = any(read_sets.is_within(each, start, end) for each in written)
        if is_written and (key is None or read_sets.is_within(key, start, end)):
            yield start


def _note_run(items: Sequence[Item], took_ms: int) -> None:
    """Hot path: a quick event gets no instance dictionary."""
    for item in items:
        if item.run_ms != took_ms:
            item.run_ms = took_ms
