"""Decide whether a handler may start another attempt under the node's limit. No I/O.

Every handler may run one attempt. Further ones need one of the node's *slots*.

A webhook's attempts can hang on a remote server and fill all slots. So when the slots are full, a
handler that is not slow may still start an attempt, as if the slow attempts did not exist.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from hooks.configuration.definition import HandlerType
from hooks.execution.work.handler_work import HandlerWork

SLOW_MS: Final = 1_000
"""A webhook is slow while an attempt has run this long, or if its last one did."""


class Slot:
    """A running attempt, or a series of attempts that run one after another."""

    stop: Callable[[], None] | None = None


class Slots:
    """The running attempts of one hook service."""

    def __init__(self, count_max: int) -> None:
        self.running: dict[Slot, None] = {}
        self._count_max = count_max
        # The webhook attempts that are not slow yet, with their start times, oldest first.
        self._young: OrderedDict[Slot, tuple[HandlerWork, int]] = OrderedDict()
        self._slow: set[Slot] = set()
        self._slow_counts: Counter[HandlerWork] = Counter()
        self._was_slow: WeakSet[HandlerWork] = WeakSet()

    def has_slot(self, work: HandlerWork, now_ms: int) -> bool:
        """Return whether a handler may start an attempt. Hot path."""
        if len(self.running) < self._count_max or not work.running:
            return True
        while self._young:
            slot, (owner, started_ms) = next(iter(self._young.items()))
            if now_ms - started_ms < SLOW_MS:
                break
            del self._young[slot]
            self._add_slow(slot, owner)
        return len(self.running) - len(self._slow) < self._count_max and not self._is_slow(work)

    def add(self, slot: Slot, work: HandlerWork, now_ms: int) -> None:
        """Record the start of an attempt. Hot path."""
        self.running[slot] = None
        if work.definition.type is HandlerType.WEBHOOK:
            if self._is_slow(work):
                self._add_slow(slot, work)
            else:
                self._young[slot] = work, now_ms

    def remove(self, slot: Slot, work: HandlerWork, took_ms: int) -> None:
        """Record the end of an attempt. Hot path."""
        del self.running[slot]
        if slot in self._slow:
            self._slow.remove(slot)
            self._slow_counts[work] -= 1
            if not self._slow_counts[work]:
                del self._slow_counts[work]
        elif self._young.pop(slot, None) is None:
            return
        if took_ms >= SLOW_MS:
            self._was_slow.add(work)
        else:
            self._was_slow.discard(work)

    def _is_slow(self, work: HandlerWork) -> bool:
        return work in self._slow_counts or work in self._was_slow

    def _add_slow(self, slot: Slot, work: HandlerWork) -> None:
        self._slow.add(slot)
        self._slow_counts[work] += 1
