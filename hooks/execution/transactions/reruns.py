"""Decide when the events that keep conflicting run again (docs/adr/0101). This does no I/O.

A hook runs as a transaction. If a key that it read has changed by the time it commits, its event is
a *loser* and must run again. A loser goes through these stages as its conflicts add up:

1. At first it simply runs again, beside the other events.
2. After `STARVING_FROM` conflicts it *starves*, and the handler starts nothing else until it has
   run alone. That wastes the least work on a hot key.
3. If no starving event commits for `_WAIT_MS_MAX`, the handler stops waiting. The event is then
   *isolated*: it runs beside the others, reads only committed values, and relies on the cluster
   to reserve its keys (pubsub/group_state/reservations.py).
4. If it still loses, or is slow, it is *stuck*. Stuck events take turns in half of the handler's
   concurrency slots, so that the other half stays free.
"""

from collections.abc import Collection
from operator import attrgetter
from typing import Final

from hooks.execution.events.partition import HoldReason, Item, ItemState
from hooks.execution.scheduling.start_queue import StartQueue
from tremula.limits.keys import WRITE_DELAY_MS_MAX

STARVING_FROM: Final = 3  # conflicts of one event
STUCK_FROM: Final = 12  # only a writer outside of transactions causes so many
_SLOW_FROM_MS: Final = 100  # of a run, for which the other events do not wait
_WAIT_MS_MAX: Final = 250  # for which they wait without the commit of a starving event
_TURN_RUNS: Final = 4  # of a stuck event; as many as a reservation lasts
_IN_TURN: Final = (ItemState.READY, ItemState.RUNNING, ItemState.FINISHED)


def is_stuck(item: Item) -> bool:
    """Return whether an event may be unable to commit."""
    return is_slow(item) or item.conflicts >= STUCK_FROM


def is_slow(item: Item) -> bool:
    """Return whether an event's last run took too long for the others to wait for the next.

    Under contention even a quick function takes long, because it shares its process with many
    other runs. So the lower limit applies only after the event had its chance to run alone.
    """
    if item.conflicts > STARVING_FROM:
        return item.run_ms >= _SLOW_FROM_MS
    return item.run_ms > WRITE_DELAY_MS_MAX


def should_yield(item: Item, losers: Collection[Item]) -> bool:
    """Return whether a loser queues behind the ready events, instead of before them.

    Of those that lost for the same reason, the cluster favours the oldest. The others will probably
    lose again, so their long runs must not keep unrelated events from a slot.
    """
    return item.run_ms >= _SLOW_FROM_MS and any(
        each.conflict == item.conflict and each.revision < item.revision for each in losers
    )


class Reruns:
    """The starving and stuck events of one handler on one node."""

    def __init__(self, starts: StartQueue) -> None:
        self._starts = starts
        self._alone: Item | None = None  # the starving event that was started last
        self._wait_until_ms: int | None = None
        self._in_turn: list[Item] = []  # the stuck events that have a slot

    def may_start(
        self, losers: Collection[Item], running: int, now_ms: int, *, has_uncommitted: bool
    ) -> bool:
        """Return whether an attempt may start. If an event starves, the oldest loser goes first."""
        if self._starts.has_snoozed:
            self._take_turns(losers, now_ms)
        is_alone = self._alone is not None and self._alone.state is ItemState.RUNNING
        starving = [each for each in losers if each.conflicts >= STARVING_FROM]
        if not is_alone and not any(map(_may_run_alone, starving)):
            return True
        if self._wait_until_ms is None:
            self._wait_until_ms = self._starts.recheck_ms = now_ms + _WAIT_MS_MAX
        is_overdue = now_ms >= self._wait_until_ms
        for each in filter(_may_run_alone, starving):
            each.is_isolated = is_overdue
        if is_overdue:
            return True
        isolated = sum(each.is_isolated and each.state is ItemState.RUNNING for each in losers)
        if is_alone or running > isolated or has_uncommitted:
            return False
        ready = sorted(filter(_may_run_alone, losers), key=attrgetter("revision"))
        self._alone = ready[0]
        if not self._starts.ready or self._starts.ready[0] is not self._alone:
            self._starts.ready.extendleft(reversed(ready))
        return True

    def on_gone(self, item: Item) -> None:
        """Note that a loser has committed, or has left with its partition."""
        if item.conflicts >= STARVING_FROM or item is self._alone:
            self._wait_until_ms = None
        if is_stuck(item):  # the others may have lost only to it, so their turns start again
            for each in self._in_turn:
                each.stuck_runs -= each.stuck_runs % _TURN_RUNS

    def _take_turns(self, losers: Collection[Item], now_ms: int) -> None:
        self._in_turn = [each for each in self._in_turn if each.state in _IN_TURN]
        waiting = [each for each in losers if _wants_turn(each) and each not in self._in_turn]
        waiting.sort(key=lambda each: (each.stuck_runs // _TURN_RUNS, each.revision))
        slots = self._starts.definition.concurrency // 2
        for item in waiting:
            if item.state is ItemState.READY:
                self._starts.hold(item, HoldReason.STUCK)
            has_slot = len(self._in_turn) < max(slots, 1) and not self._has_rival(item)
            if has_slot or item.deadline_ms <= now_ms:  # an expired call ends without a run
                self._in_turn.append(item)
                self._starts.make_ready(item, first=slots > 0)  # a single slot serves others first

    def _has_rival(self, item: Item) -> bool:
        """Return whether an event that lost on the same key has a slot, and is not much slower."""
        return item.conflicts + item.waits >= _TURN_RUNS and any(
            each.conflict == item.conflict and each.run_ms < 2 * item.run_ms
            for each in self._in_turn
        )

    def end_turn(self, item: Item) -> None:
        """Note that an event has lost again."""
        if item in self._in_turn:
            self._in_turn.remove(item)
            item.stuck_runs += 1


def _may_run_alone(item: Item) -> bool:
    return item.state is ItemState.READY and not is_stuck(item)


def _wants_turn(item: Item) -> bool:
    is_held = item.state is ItemState.HELD and item.held is HoldReason.STUCK
    return is_held or (item.state is ItemState.READY and is_stuck(item))
