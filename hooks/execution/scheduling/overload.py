"""Skip the calls that an overloaded queue would finish too late (README.md, "Overload").

Otherwise each call would start just before its deadline, and none would commit. No I/O.
"""

from collections import defaultdict, deque
from statistics import median
from typing import Final

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.events.states import ItemState, KeyState

_SAMPLES: Final = 5  # the estimate is their median, so one or two slow calls do not change it
_MARGIN: Final = 2  # a needless skip gives the slot to the next call, but a late start wastes it


class Overload:
    """The overloaded queues of one handler, and the time that its functions need."""

    def __init__(self) -> None:
        self.is_measuring = False  # from the first expiry on
        self._is_handler_overloaded = False
        self._shedding_until_ms = 0  # until then, the queue may be empty only because of skips
        # By function: how long its last calls took from the start to the commit.
        self._took_ms = defaultdict[str | None, deque[int]](lambda: deque([0] * _SAMPLES, _SAMPLES))
        self._uncommitted: deque[tuple[Item, str | None, int]] = deque()  # with their starts

    def record_expiry(self, key: KeyQueue) -> None:
        self.is_measuring = self._is_handler_overloaded = key.is_overloaded = True

    def affects(self, key: KeyQueue) -> bool:
        """Return whether a key's calls are in an overloaded queue."""
        awaits_turn = key.state in (KeyState.READY, KeyState.CONFLICT)
        return key.is_overloaded or (self._is_handler_overloaded and awaits_turn)

    def record_empty(self, now_ms: int) -> None:
        """Note that no further key waits for a turn."""
        self._is_handler_overloaded &= now_ms < self._shedding_until_ms

    def is_too_late(
        self, call: Item, definition: HandlerDefinition, now_ms: int, *, has_other_keys: bool
    ) -> bool:
        """Return whether to skip a call. `has_other_keys` says that those wait for a slot."""
        key = call.queue
        delays_keys = self._is_handler_overloaded and has_other_keys
        if not delays_keys and (not key.is_overloaded or key.events[-1] is call):
            return False
        needed_ms = median(self._took_ms[_function_of(call, definition)])
        in_time_ms = now_ms + round(_MARGIN * needed_ms)
        is_late = call.deadline_ms < in_time_ms
        if is_late and delays_keys:
            self._shedding_until_ms = in_time_ms
        return is_late

    def record_success(self, call: Item, definition: HandlerDefinition, started_ms: int) -> None:
        self._uncommitted.append((call, _function_of(call, definition), started_ms))

    def record_commits(self, now_ms: int) -> None:
        while self._uncommitted and self._uncommitted[0][0].state is not ItemState.FINISHED:
            _, function, started_ms = self._uncommitted.popleft()
            self._took_ms[function].append(now_ms - started_ms)


def _function_of(call: Item, definition: HandlerDefinition) -> str | None:
    assert call.delivery is not None, "it is not finished"
    return definition.functions.find(call.delivery.topic) if definition.functions else None
