"""Choose the ready key that gets the next free slot (README.md, "Turns"). No I/O."""

from collections import OrderedDict, defaultdict
from typing import Final

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling.key_heap import KeyHeap
from hooks.execution.scheduling.outage import PROBE_INTERVAL_MS

_FAILURE_WEIGHT: Final = 8  # a failed retry costs so many times its duration; also the bucket size
_BUSY_MS_PER_EVENT: Final = 3  # a failure costs processor time, so even free slots may be needed


class TurnQueue:
    """Ready keys that share one account of slot time."""

    def __init__(self) -> None:
        self.keys: OrderedDict[KeyQueue, None] = OrderedDict()
        self.repeating = KeyHeap()  # a queue has either these or `keys`
        self.used_ms = 0
        self.running = 0  # turns
        self.charged_to_ms = 0
        self.token_due_ms = 0  # from when its bucket has a token; 0 unless a repetition has failed

    def first(self) -> KeyQueue | None:
        return next(iter(self.keys), None) or self.repeating.first()


class Turns:
    """The ready keys of one handler. The queue that has used the least slot time goes next."""

    def __init__(self, definition: HandlerDefinition) -> None:
        self.definition = definition
        self.interval_ms = 0  # between two turns, at the handler's `rate`
        self.events, *self._repeating = (TurnQueue() for _ in range(4))
        self._polls, self._retries, self._failing = self._repeating
        self.others: dict[KeyQueue, TurnQueue] = {}  # the ready keys that are not in `events`
        # By the key that leads the turn: its queue, and whether the cluster tends to return it.
        self.running: dict[KeyQueue, tuple[TurnQueue, bool]] = {}
        self.following = 0  # events that are in a series, and have not started
        self._calls = defaultdict[str | None, TurnQueue](TurnQueue)  # by function
        self._level_ms = 0  # an idle queue saves up no time: it counts as having used this much
        self._busy_until_ms = 0

    def __bool__(self) -> bool:
        return bool(self.events.keys or self.others)

    def queue_for(self, item: Item) -> TurnQueue:
        """Return the queue for the first attempt of an event or a call. Hot path."""
        if item.is_call and self.definition.calls_pass_events:
            return self._calls[item.function_in(self.definition)]
        return self.events

    def add(self, key: KeyQueue, now_ms: int, *, first: bool) -> None:
        """Add a key that has become ready. Hot path."""
        item = key.events[0]
        if key.is_repeating:
            of_failure = self._failing if item.keeps_failing else self._retries
            queue = self._polls if key.has_snoozed else of_failure
            # Later keys may pass it for as long as it has been in trouble.
            queue.repeating.push(0 if first else now_ms + (now_ms - key.since_ms), key)
        else:
            queue = self.events if item.guard is None else self.queue_for(item)
            queue.keys[key] = None
            if first:
                queue.keys.move_to_end(key, last=False)
        if queue is not self.events:
            self.others[key] = queue

    def next_key(self, now_ms: int) -> KeyQueue | None:
        """Return the key whose turn it is, without removing it. Hot path."""
        if not self.others:
            return next(iter(self.events.keys), None)
        queues = (*self._calls.values(), self.events, *self._repeating)
        ready = [each for each in queues if self._may_start(each.first())]
        with_token = [each for each in ready if each.token_due_ms <= now_ms]
        if with_token or self.following or now_ms < self._busy_until_ms:
            ready = with_token
        return min(ready, key=lambda each: self._rank(each, now_ms)).first() if ready else None

    def begin(self, key: KeyQueue, queue: TurnQueue, now_ms: int) -> None:
        """Start to charge a queue for a turn, and its part of the `rate`. Hot path."""
        rate_ms = self.interval_ms * self.definition.concurrency * self._charge(queue, now_ms)
        queue.running += 1
        self.running[key] = queue, key.events[0].may_lose
        if queue.token_due_ms:
            token_ms = max(PROBE_INTERVAL_MS, _FAILURE_WEIGHT * self.interval_ms)
            due_ms = max(queue.token_due_ms, now_ms - (_FAILURE_WEIGHT - 1) * token_ms)
            queue.token_due_ms = min(due_ms, now_ms) + token_ms
        self._level_ms = max(self._level_ms, queue.used_ms)
        queue.used_ms = self._level_ms + 1 + rate_ms // (2 if queue is self._failing else 1)
        if not key.is_repeating:
            self.count_started(1, now_ms)

    def count_started(self, events: int, now_ms: int) -> None:
        """Note that keys which are not repeating have started so many events. Hot path."""
        until_ms = max(now_ms, self._busy_until_ms) + events * _BUSY_MS_PER_EVENT
        self._busy_until_ms = min(until_ms, now_ms + 4 * PROBE_INTERVAL_MS)

    def end(self, key: KeyQueue, now_ms: int, state: KeyState) -> None:
        """Settle the charge for a turn, after which its key has this state. Hot path."""
        queue, may_lose = self.running.pop(key)
        self._charge(queue, now_ms)
        queue.running -= 1
        turn_ms = now_ms - key.turn_began_ms
        if queue not in self._repeating:
            if len(queue.keys) == len(self.events.keys) + len(self.others):  # it has delayed no one
                self._level_ms = max(self._level_ms, queue.used_ms)
        elif may_lose or state is KeyState.RETRY:
            if queue is not self._failing:  # the key leaves it, so it must not pay for a hang
                turn_ms = min(turn_ms, PROBE_INTERVAL_MS)
            queue.used_ms += turn_ms * (_FAILURE_WEIGHT - 1)
            queue.token_due_ms = queue.token_due_ms or 1  # long ago: the bucket is full
        else:  # polls pay twice, so that they get a third of the time beside other keys
            queue.used_ms += turn_ms if state is KeyState.SNOOZE else 0
            queue.token_due_ms = 0

    def due_ms(self, now_ms: int) -> int | None:
        """Return when a repeating key gets the token that it lacks, or None."""
        times = (each.token_due_ms for each in self._repeating if each.first())
        return min((each for each in times if each > now_ms), default=None)

    def _rank(self, queue: TurnQueue, now_ms: int) -> int:
        """Count each running turn in advance, or one queue would get all free slots."""
        advance_ms = self._charge(queue, now_ms) * queue.running * PROBE_INTERVAL_MS
        return max(queue.used_ms, self._level_ms) + advance_ms

    def _charge(self, queue: TurnQueue, now_ms: int) -> int:
        """Charge for the running turns. The returned weight gives all calls together one share."""
        rivals = self._calls.values() if queue in self._calls.values() else ()
        weight = 1 + sum(1 for each in rivals if each.keys and each is not queue) if rivals else 1
        queue.used_ms += (now_ms - queue.charged_to_ms) * queue.running * weight
        queue.charged_to_ms = now_ms
        return weight

    def _may_start(self, key: KeyQueue | None) -> bool:
        """Keep one slot free of the keys that have failed slowly."""
        if key is None or not _has_failed_slowly(key):
            return key is not None
        return sum(map(_has_failed_slowly, self.running)) < max(1, self.definition.concurrency - 1)


def _has_failed_slowly(key: KeyQueue) -> bool:
    return key.is_repeating and not key.has_snoozed and key.turn_ms > PROBE_INTERVAL_MS
