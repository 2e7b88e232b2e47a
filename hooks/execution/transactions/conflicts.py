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
the loser, and the outcomes of running ones are *stale*. `reruns.py` decides when losers start. This
module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final

from hooks.execution.events.partition import Item, ItemState, PartitionWork
from hooks.execution.scheduling.start_queue import StartQueue
from hooks.execution.transactions import conditional_writes
from hooks.execution.transactions.reruns import (
    STARVING_FROM,
    STUCK_FROM,
    Reruns,
    is_slow,
    is_stuck,
    should_yield,
)
from hooks.execution.transactions.uncommitted import Uncommitted, read_set
from hooks.ports import Keys
from tremula.effects import Effect
from tremula.runtime.calls.outcomes import Failed, Succeeded
from tremula.values import read_sets
from tremula.values.read_sets import Read

_BACKOFF_FIRST_MS: Final = 4
_BACKOFF_MS_MAX: Final = 250  # a reservation must outlast it
_FAILURES_REPEATED_MAX: Final = 10  # a function may always fail, while its keys keep changing
_HOLDING_ATTEMPTS: Final = 256  # after one whose client had to wait, or might have
_UNAVAILABLE: Final = Failed(
    "context.store needs all nodes on this release: finish the upgrade, and confirm it"
)
_MALFORMED: Final = Failed(
    "the read set of the effects is malformed", final=True, never_blocks=True
)
_revision_of: Final = attrgetter("revision")


class _NoKeys:
    has_transactions = False
    revision = 0

    def read_key(self, key: str) -> None:
        return None

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> None:
        return None

    def may_read_key(self, key: str) -> bool:
        return False


class Transactions:
    """The conflicts of one handler on one node."""

    def __init__(self, starts: StartQueue, finished: deque[Item], keys: Keys | None) -> None:
        """`finished` has the handler's uncommitted events."""
        self._keys: Keys = keys or _NoKeys()
        self.uncommitted = Uncommitted(self._keys, by_partition=starts.definition.batch_max > 1)
        self.on_conflict: Callable[[int, str], None] = lambda revision, reason: None
        # Events that run again, until they are committed, and how often after a final failure.
        self.losers: dict[Item, int] = {}
        self._starts = starts
        self._finished = finished
        self._reruns = Reruns(starts)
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
        return not self.uncommitted.by_partition and self._starts.definition.batch_max > 1

    # --- starting ---

    def may_start(self, running: int, now_ms: int) -> bool:
        """Return whether an attempt may start, and put the losers in their order."""
        has_uncommitted = bool(self.uncommitted.chains)
        return self._reruns.may_start(self.losers, running, now_ms, has_uncommitted=has_uncommitted)

    def hold_keys(self) -> None:
        """Let events wait here for the effects before them, instead of inside their function."""
        self._holding_left = _HOLDING_ATTEMPTS
        self._starts.awaits_commit = self._awaits_commit

    def _awaits_commit(self, item: Item) -> bool:
        return self.uncommitted.follows(item) > 0 or self._must_merge_chains

    # --- outcomes ---

    def is_unavailable(self, success: Succeeded) -> bool:
        """Return whether `prepare` will fail an attempt, to be retried after an upgrade."""
        effects = success.effects
        has_reads = bool(effects) and effects[0].name == read_sets.CHECK
        return has_reads and not self._keys.has_transactions

    def prepare(self, success: Succeeded, took_ms: int) -> tuple[Effect, ...] | Failed:
        """Return the effects to commit for a success that has some. Hot path."""
        effects = success.effects
        if success.used_client:
            self.hold_keys()
        elif self._holding_left and not self._must_merge_chains:
            self._holding_left -= 1
            if not self._holding_left:
                self._starts.awaits_commit = None
                self._starts.release_committed()
        if effects[0].name == read_sets.CHECK:
            if not (effects[0].arguments and read_sets.are_reads(effects[0].arguments[0])):
                return _MALFORMED
            if not self._keys.has_transactions:
                return _UNAVAILABLE
        elif not self._keys.has_transactions:
            return effects
        return conditional_writes.with_conditions(effects, took_ms)

    def repeats_success(
        self, items: Sequence[Item], effects: Sequence[Effect], now_ms: int, took_ms: int
    ) -> bool:
        """Put an attempt's events back if an uncommitted write has changed its reads. Hot path."""
        reads = read_set(effects)
        if reads is None:
            return False
        _note_run(items, took_ms)
        if items[0].is_isolated or all(type(expected) is int for _, expected in reads):
            return False
        self._remember(items[-1], reads)
        key = self.uncommitted.changed_key(reads)
        if key is not None:
            self._repeat(
                items, f'another event of this handler has changed the key "{key}"', now_ms
            )
        return key is not None

    def repeats_failure(
        self, items: Sequence[Item], failure: Failed, now_ms: int, took_ms: int
    ) -> bool:
        """Put an event back instead of giving up on it, unless what it read is committed."""
        (item,) = items
        _note_run(items, took_ms)
        repeats = self.losers.get(item, 0)
        if repeats >= _FAILURES_REPEATED_MAX or not read_sets.are_reads(failure.reads):
            return False
        key = self.uncommitted.stale_key(failure.reads)
        if key is not None:
            item.conflicts = max(item.conflicts, STARVING_FROM)
            self.losers[item] = repeats + 1
            self._repeat(items, f'it failed, but the key "{key}" was being changed', now_ms)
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

    def on_rejected(self, item: Item, code: str, reason: str, now_ms: int) -> None:
        """Handle the first event of a chain that the cluster has not completed."""
        chain = self.uncommitted.chain_of(item)
        if item.state is not ItemState.FINISHED or chain is None:  # its partition was lost
            return
        later = chain.tentative[chain.tentative.index(item) :]
        for each in later:
            each.included = False
        failed = conditional_writes.failed_conditions(item.effects, self._keys)
        if code == read_sets.CONFLICT and failed:
            since = max(item.revision, item.repeated_after)
            if conditional_writes.can_never_hold(failed, item.conditions or {}, since, self._keys):
                item.effects = conditional_writes.without_conditions(item.effects)
                return
            item.conditions, item.repeated_after = failed, self._keys.revision
            self.hold_keys()
        for each in sorted(later, key=_revision_of, reverse=True):
            each.partition.reopen(each)
        self._repeat(later, reason, now_ms, is_reserved=code == read_sets.RESERVED)

    def on_settled(self) -> None:
        """Follow the removal of events from `finished`."""
        self.uncommitted.rebuild(self._finished)
        self.update()
        self._starts.release_committed()
        for item in [each for each in self.losers if each.state is ItemState.GONE]:
            del self.losers[item]
            self._reruns.on_gone(item)

    # --- running again ---

    def _repeat(
        self, items: Sequence[Item], reason: str, now_ms: int, *, is_reserved: bool = False
    ) -> None:
        """Queue events again. They are at the front of their keys' queues."""
        loser = items[0]
        self._starts.metrics.conflicts += 1
        self.on_conflict(loser.revision, reason)
        if is_reserved:
            loser.waits += 1
        else:
            loser.conflicts += 1
        backoffs = loser.waits if is_reserved else loser.conflicts - STUCK_FROM
        if is_slow(loser):  # its runs are far enough apart
            backoffs = 0
        for item in items:
            item.state = ItemState.QUEUED
        firsts = []
        for key in dict.fromkeys(item.key for item in items):
            queue = loser.partition.queues[key]
            for item in queue:
                if item.state is ItemState.RUNNING:
                    item.is_stale = True
                else:
                    item.state = ItemState.QUEUED
            firsts.append(queue[0])
        for first in firsts:  # only now, because resuming may drop the events of any key
            first.conflict, first.due_ms = reason, now_ms + _backoff_ms(backoffs)
            first.conflicts = max(first.conflicts, loser.conflicts)
            self.losers.setdefault(first, 0)
            if first.state is not ItemState.GONE:
                self._set_aside(first)
                self._resume(first)

    def _set_aside(self, item: Item) -> None:
        """Keep an event that is stuck from holding other keys."""
        item.is_yielding = should_yield(item, self.losers)
        item.is_isolated = is_stuck(item)
        if item.is_isolated:
            item.alone |= item.conflicts >= STARVING_FROM  # the rest of its batch may commit
            self._starts.snooze(item)
            self._reruns.end_turn(item)

    def put_back_stale(self, item: Item) -> None:
        """Queue an event whose attempt did not count, because one before it runs again."""
        item.is_stale = False
        item.state = ItemState.QUEUED
        self._resume(item.partition.queues[item.key][0])

    def _resume(self, first: Item) -> None:
        """Let a key continue, unless an attempt of it is still running."""
        partition = first.partition
        if any(item.is_stale for item in partition.queues[first.key]):
            return
        if partition.is_quiet:
            partition.drop_unstarted()
        elif first.failure is not None:  # waking it would replace that with its filter's decision
            self._starts.make_ready(first)
        else:
            self._starts.delay(first, ItemState.WAITING, first.due_ms)


def _note_run(items: Sequence[Item], took_ms: int) -> None:
    """Hot path: a quick event gets no instance dictionary."""
    for item in items:
        if item.run_ms != took_ms:
            item.run_ms = took_ms


def _backoff_ms(count: int) -> int:
    if count <= 0:
        return 0
    return min(_BACKOFF_FIRST_MS << min(count, 16), _BACKOFF_MS_MAX)
