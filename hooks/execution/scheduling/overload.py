"""Skip the calls that an overloaded queue would finish too late (README.md, "Overload").

Otherwise each call would start just before its deadline, and none would commit. No I/O.
"""

from collections import defaultdict, deque
from statistics import median
from typing import Final

from hooks.execution.events.partition import Item
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling.turns import TurnQueue, Turns

_SAMPLES: Final = 5  # the estimate is their median, so one or two slow calls do not change it
_MARGIN: Final = 2  # a needless skip gives the slot to the next call, but a late start wastes it


class Overload:
    """The overloaded queues of one handler, and the time that its functions need."""

    def __init__(self, turns: Turns) -> None:
        self.is_measuring = False  # from the first expiry on
        self._turns = turns
        self._overloaded: dict[TurnQueue, int] = {}  # until then, skips may have emptied it
        # By function: how long its last calls took.
        self._took_ms = defaultdict[str | None, deque[int]](lambda: deque([0] * _SAMPLES, _SAMPLES))

    def record_expiry(self, call: Item) -> None:
        self.is_measuring = call.queue.is_overloaded = True
        self._overloaded.setdefault(self._turns.queue_for(call), 0)

    def affects(self, call: Item) -> bool:
        """Return whether a call is in an overloaded queue."""
        awaits_turn = call.queue.state in (KeyState.READY, KeyState.CONFLICT)
        is_overloaded = awaits_turn and self._turns.queue_for(call) in self._overloaded
        return is_overloaded or call.queue.is_overloaded

    def record_empty(self, call: Item, now_ms: int) -> None:
        """Note that no further key waits in the queue of a call."""
        queue = self._turns.queue_for(call)
        if self._overloaded.get(queue, 0) <= now_ms:
            self._overloaded.pop(queue, None)

    def is_too_late(self, call: Item, now_ms: int, *, has_other_keys: bool) -> bool:
        """Return whether to skip a call. `has_other_keys` says that those wait for a slot."""
        key, queue = call.queue, self._turns.queue_for(call)
        delays_keys = has_other_keys and queue in self._overloaded
        if not delays_keys and (not key.is_overloaded or key.events[-1] is call):
            return False
        needed_ms = median(self._took_ms[call.function_in(self._turns.definition)])
        in_time_ms = now_ms + round(_MARGIN * needed_ms)
        is_late = call.deadline_ms < in_time_ms
        if is_late and delays_keys:
            self._overloaded[queue] = in_time_ms
        return is_late

    def record_success(self, call: Item, took_ms: int) -> None:
        self._took_ms[call.function_in(self._turns.definition)].append(took_ms)
