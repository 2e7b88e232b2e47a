"""Choose the ready key that gets the next free slot (README.md, "Turns"). No I/O."""

from collections import OrderedDict, deque
from itertools import repeat
from typing import Final

from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.scheduling.key_heap import KeyHeap

_FAILING_SHARE: Final = 8
"""While other keys need the slots, keys that keep failing get at most one in so many."""
_FAILING_FROM: Final = 32  # retries in a row that have failed
_PAUSE_MS_MIN: Final = 25  # after each further one, because a failure also costs processor time
_BUSY_MS_PER_EVENT: Final = 3  # each healthy event keeps the handler *busy* for so much longer
_BUSY_MS_MAX: Final = 1_000
_RETRIES_WHILE_BUSY: Final = 10  # the pause spreads so many over the busy time that is left
_QUICK_MS: Final = 250  # a key that fails within this time may take the last free slot
_URGENT: Final = -(1 << 64)  # below any time


class Turns:
    """The ready keys of one handler."""

    def __init__(self, concurrency: int) -> None:
        self.concurrency = concurrency
        self.interval_ms = 0  # between two turns, at the handler's `rate`
        self.ready: OrderedDict[KeyQueue, deque[Item]] = OrderedDict()  # unless they are repeating
        self.following = 0  # events that are in a series, and have not started
        self._snoozed = KeyHeap()
        self._failed = KeyHeap()  # the other repeating keys
        self._polls: set[KeyQueue] = set()  # the running keys from `_snoozed`
        self._retries: set[KeyQueue] = set()  # and from `_failed`
        self._allowance = concurrency
        self._failures = 0  # see `_FAILING_FROM`
        self._paused_until_ms = 0  # the failed keys yield to the others until then
        self._snoozed_yield_until_ms = 0
        self._busy_until_ms = 0
        self._was_repetition = False  # the last turn

    def __bool__(self) -> bool:
        return bool(self.ready or self._failed.first() or self._snoozed.first())

    def add(self, key: KeyQueue, now_ms: int, *, first: bool) -> None:
        """Add a key that has become ready. Hot path."""
        if not key.is_repeating:
            self.ready[key] = key.events
            if first:
                self.ready.move_to_end(key, last=False)
            return
        heap = self._snoozed if key.has_snoozed else self._failed
        if first:
            heap.push(_URGENT + key.events[0].revision, key)
        else:  # later keys may pass it for as long as it has been in trouble
            heap.push(now_ms + (now_ms - key.since_ms), key)

    def next_key(self, now_ms: int) -> KeyQueue | None:
        """Return the key whose turn it is, without removing it. Hot path."""
        fresh = next(iter(self.ready), None)
        failed, snoozed = self._failed.first(), self._snoozed.first()
        if failed is None and snoozed is None:
            return fresh
        repeating = len(self._polls) + len(self._retries)
        if fresh and (self._was_repetition or repeating >= max(1, self.concurrency // 2)):
            return fresh
        if failed and len(self._retries) >= self._retries_max(failed, now_ms):
            failed = None
        if fresh and now_ms < self._snoozed_yield_until_ms:
            snoozed = None
        if failed and snoozed:
            return min(self._failed, self._snoozed, key=lambda h: h.first_rank() or 0).first()
        return failed or snoozed or fresh

    def begin(self, key: KeyQueue, now_ms: int) -> None:
        """Note that the key from `next_key` has started."""
        self._was_repetition = key.is_repeating
        if key.is_repeating:
            key.turn_began_ms = now_ms
            (self._polls if key.has_snoozed else self._retries).add(key)
        else:
            self.count_started(1, now_ms)

    def count_started(self, events: int, now_ms: int) -> None:
        """Note that keys which are not repeating have started so many events."""
        until_ms = max(now_ms, self._busy_until_ms) + events * _BUSY_MS_PER_EVENT
        self._busy_until_ms = min(until_ms, now_ms + _BUSY_MS_MAX)

    def due_ms(self, now_ms: int) -> int | None:
        """Return when a repeating key may get a turn that it cannot get now, or None."""
        times = [each for each in (self._paused_until_ms, self._busy_until_ms) if each > now_ms]
        return min(times) if times and self._failed.first() else None

    def end(self, key: KeyQueue, now_ms: int, *, has_recovered: bool) -> None:
        """Note that an attempt of a repeating key has ended."""
        key.turn_ms = now_ms - max(key.turn_began_ms, key.since_ms)
        if key in self._polls:
            self._polls.remove(key)
            self._snoozed_yield_until_ms = now_ms + key.turn_ms // self.concurrency
        elif key in self._retries:
            self._retries.remove(key)
            self._count_retry(key, now_ms, has_recovered)
        else:  # its first attempt was no healthy work
            self._busy_until_ms -= _BUSY_MS_PER_EVENT

    def _count_retry(self, key: KeyQueue, now_ms: int, has_recovered: bool) -> None:
        self._failures = 0 if has_recovered else self._failures + 1
        if has_recovered:
            self._allowance = min(self.concurrency, self._allowance + 1)
        elif self._allowance > 1:
            self._allowance //= 2
        else:
            pause_ms = key.turn_ms * _FAILING_SHARE // self.concurrency
            pause_ms = max(pause_ms, self.interval_ms * _FAILING_SHARE)
            if self._failures >= _FAILING_FROM:
                busy_ms = self._busy_until_ms - now_ms
                pause_ms = max(pause_ms, _PAUSE_MS_MIN, busy_ms // _RETRIES_WHILE_BUSY)
            self._paused_until_ms = now_ms + pause_ms

    def count_events(self, turn_events: int) -> int:
        """Return how many events the next turns of the keys that are not repeating will run."""
        if turn_events <= 1:
            return self.following + len(self.ready)
        return self.following + sum(map(min, map(len, self.ready.values()), repeat(turn_events)))

    def _retries_max(self, key: KeyQueue, now_ms: int) -> int:
        """Return how many slots the failed keys may have, if this one starts."""
        is_busy = self._failures >= _FAILING_FROM and now_ms < self._busy_until_ms
        if self.ready or self.following or is_busy or self._snoozed.first():
            is_paused = now_ms < self._paused_until_ms
            return 0 if is_paused else min(self._allowance, max(1, self.concurrency // 2))
        if key.turn_ms <= _QUICK_MS:
            return self.concurrency
        return max(self._allowance, self.concurrency - 1)
