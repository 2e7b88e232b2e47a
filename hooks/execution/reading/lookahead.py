"""Let calls pass the events that a handler has not read yet (`scheduling/README.md`, "Calls").

The table of calls lists those that wait. For each, the event index shows whether its key has an
unread event. If it has none, the call joins the handler's work immediately, and the reader skips
it later. No floor or mark moves, because those never pass the reader's position.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from hooks.attempts.metrics import HandlerMetrics
from hooks.configuration.definition import group_name
from hooks.execution.events.guards import Guard, has_ended
from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.events.states import GONE
from hooks.execution.work.handler_work import HandlerWork
from hooks.ports import ClusterPort
from pubsub.group_state import call_table
from pubsub.index.event_query import Filter
from pubsub.log import read_one
from pubsub.retention_rules import compacted
from tremula.events.addressing import CALLED, REDRIVEN, REPLAYED, TIMER_FIRED
from tremula.events.event import Event
from tremula.events.topics import Pattern, validate_topic
from tremula.groups.assignment import partition_of
from tremula.limits.events import COMPLETIONS_MAX, INTEGER_MAX
from tremula.runtime.api.delivery import TRIGGER_TOPIC, Delivery

_CALLS_PER_TURN: Final = 256  # listed or admitted; then the event loop runs
_SEARCHES_PER_TURN: Final = 16  # each takes up to 2 ms
_RECHECK_MS: Final = 250  # for the keys that must wait
_UNDECIDED_MS: Final = 10  # the same while a filter is being evaluated


@dataclass(slots=True)
class _CalledKey:
    """The calls of one key that are neither read nor admitted."""

    calls: deque[Guard] = field(default_factory=deque)
    awaited: int = 0  # they wait until the reader has reached this revision


class Lookahead:
    """Finds the calls of one handler, while that is behind."""

    def __init__(
        self,
        port: ClusterPort,
        work: HandlerWork,
        is_addressee: Callable[[str], bool],
        delivery_of: Callable[[Event], Delivery | None],
    ) -> None:
        """The functions say whether the handler gets a group's calls, and what it gets of an
        event."""
        self._port = port
        self._work = work
        self._is_addressee = is_addressee
        self._delivery_of = delivery_of
        self._valid_for: object = None
        self._listed_to = 0
        self._listed = 0  # the calls in `_keys`
        self._keys: dict[str, _CalledKey] = {}
        self._due: deque[str] = deque()
        self._waiting: list[str] = []  # the other keys
        self._recheck_ms = 0
        self._is_undecided = False  # a filter, in the last `_advance`
        # By key: no unread event up to this revision holds it. The oldest entries are dropped.
        self._clear_to: OrderedDict[str, int] = OrderedDict()
        self._admitted: deque[Item] = deque()

    def poll(self, now_ms: int) -> int | None:
        """Admit the calls that may pass. Return when to call again, even without a new call."""
        self._restart_if_outdated()
        has_more = self._list_calls()
        if now_ms >= self._recheck_ms:
            self._recheck_ms = now_ms + _RECHECK_MS
            self._admitted = deque(each for each in self._admitted if each.state is not GONE)
            self._recheck(now_ms)
        for _ in range(min(len(self._due), _SEARCHES_PER_TURN)):
            self._advance(self._due.popleft())
            if self._is_undecided:
                self._recheck_ms = min(self._recheck_ms, now_ms + _UNDECIDED_MS)
        if self._due or has_more:
            return now_ms + 1
        return self._recheck_ms if self._waiting else None

    def _restart_if_outdated(self) -> None:
        """Forget everything if the work has dropped events, or may select other ones."""
        partitions = self._work.partitions.values()
        states = [(each, each.drops, _is_served(each)) for each in partitions]
        if (current := (self._work.definition, states)) != self._valid_for:
            self._valid_for = current
            self._listed_to = self._listed = 0
            for each in (self._keys, self._due, self._waiting, self._clear_to):
                each.clear()

    def _list_calls(self) -> bool:
        """Note the new calls by key. Return whether there are more."""
        port, work = self._port, self._work
        positions = map(work.position_of, filter(_is_served, work.partitions.values()))
        after = max(self._listed_to, min(positions, default=INTEGER_MAX))
        if after >= port.revision or self._listed >= work.buffer.waiting_max:
            return False
        found = call_table.list_waiting(port.connection, after, _CALLS_PER_TURN)
        for revision, handler in found:
            is_own = self._is_addressee(group_name(handler))
            event = read_one(port.read_events, revision) if is_own else None
            delivery = event and self._delivery_of(event)
            if event and delivery and self._partition_of(key := delivery.order_key):
                if key not in self._keys:
                    self._keys[key] = _CalledKey()
                    self._due.append(key)
                self._keys[key].calls.append(Guard.of_call(port, event))
                self._listed += 1
        has_more = len(found) == _CALLS_PER_TURN
        self._listed_to = found[-1][0] if has_more else port.revision
        return has_more

    def _recheck(self, now_ms: int) -> None:
        """Drop the calls that have expired, and continue with the keys whose wait may be over."""
        waiting, self._waiting = self._waiting, []
        for key in waiting:
            called, partition = self._keys[key], self._partition_of(key)
            while called.calls and called.calls[0].deadline_ms <= now_ms:
                called.calls.popleft()
                self._listed -= 1
            if not called.calls:
                del self._keys[key]
            elif partition and self._work.position_of(partition) < called.awaited:
                self._waiting.append(key)
            else:
                self._due.append(key)

    def _advance(self, key: str) -> None:
        """Search a part of the log for a key's events, and admit its calls up to there."""
        called, partition = self._keys[key], self._partition_of(key)
        assert partition is not None, "otherwise it has restarted"
        called.awaited, self._is_undecided = 0, False
        may_continue = self._has_capacity(key, partition) and self._search(key, partition)
        for _ in range(_CALLS_PER_TURN):
            if not called.calls or called.calls[0].revision > self._read_to(key, partition) + 1:
                break
            if not (self._has_capacity(key, partition) and self._admit(called.calls[0], partition)):
                may_continue = False
                break
            called.calls.popleft()
            self._listed -= 1
        if called.calls:
            (self._due if may_continue else self._waiting).append(key)
        else:
            del self._keys[key]

    def _search(self, key: str, partition: PartitionWork) -> bool:
        """Raise a key's `_clear_to`. Return False if an event holds its last call."""
        first, last = self._read_to(key, partition) + 1, self._keys[key].calls[-1].revision - 1
        if first > last:
            return True
        if partition.others and self._may_miss_held(key, partition):
            return False
        is_held = False
        holds = partial(self._holds, key, partition)
        for wanted in self._filters(key):
            page = self._port.find_event(wanted._replace(accepts=holds), first, last)
            if page.events:
                last, is_held = page.events[0].revision - 1, True
            elif page.next_revision is not None:
                last, is_held = page.next_revision - 1, False
        if is_held and not (partition.others or self._is_undecided):
            self._keys[key].awaited = last + 1  # nothing but the reader ends this wait
        self._clear_to[key] = last
        self._clear_to.move_to_end(key)
        if len(self._clear_to) > self._work.buffer.waiting_max:
            self._clear_to.popitem(last=False)
        return not is_held

    def _filters(self, key: str) -> list[Filter]:
        """Return queries that find all events of an order key, except calls without a key."""
        topics: tuple[str, ...] = ()
        if self._may_be_topic(key):  # an event without a key is ordered by its topic
            topics = (key, REDRIVEN, REPLAYED, TIMER_FIRED)
        return [Filter(key=key), *(Filter(pattern=Pattern(topic)) for topic in topics)]

    def _may_be_topic(self, key: str) -> bool:
        work = self._work
        is_known = work.selection.former or work.definition.matches(key) or key == TRIGGER_TOPIC
        return bool(is_known) and validate_topic(key) is None

    def _may_miss_held(self, key: str, partition: PartitionWork) -> bool:
        """Return whether a former owner may be running an event that no search would find."""
        first = self._work.position_of(partition) + 1
        if not partition.may_run_elsewhere(key, first):
            return False
        patterns = (self._work.definition.pattern.text, CALLED, TIMER_FIRED, REDRIVEN, REPLAYED)
        has_gap = any(compacted(self._port.connection, each, first) for each in patterns)
        return has_gap or self._may_be_topic(key)

    def _holds(self, key: str, partition: PartitionWork, event: Event) -> bool:
        """Return whether the later calls of a key must wait for an unread event."""
        work, revision = self._work, event.revision
        delivery = self._delivery_of(event) if event.key in (key, None) else None
        if delivery is None or delivery.order_key != key or work.has_seen(partition, key, revision):
            return False
        if delivery.is_call and not has_ended(self._port, event):
            return False  # it is listed, and goes first
        if partition.may_run_elsewhere(key, revision):
            return True
        guard = Guard.of(self._port, event)
        if guard is not None and not guard.is_current():
            return False
        verdict = work.selection.select(work.definition, delivery, guard, HandlerMetrics())
        self._is_undecided |= verdict is None
        return verdict is None or verdict.is_wanted

    def _admit(self, guard: Guard, partition: PartitionWork) -> bool:
        """Add a call to the work, unless it is there. Return False if its filter is undecided."""
        work, revision = self._work, guard.revision
        event = read_one(self._port.read_events, revision)
        delivery = event and self._delivery_of(event)
        is_read = revision <= work.position_of(partition)
        if delivery is None or is_read or work.has_seen(partition, delivery.order_key, revision):
            return True
        if not work.accept(delivery, partition, guard):
            self._is_undecided = True
            return False
        if item := partition.open.get(revision):
            self._admitted.append(item)
            partition.passed_calls += 1
        return True

    def _read_to(self, key: str, partition: PartitionWork) -> int:
        return max(self._work.position_of(partition), self._clear_to.get(key, 0))

    def _has_capacity(self, key: str, partition: PartitionWork) -> bool:
        """Leave most of the buffer to the backlog, and some completions to the running events."""
        admitted = self._admitted
        while admitted and admitted[0].state is GONE:
            admitted.popleft()
        divisor = 8 if key in partition.queues else 4  # so busy keys leave some to idle ones
        has_space = divisor * len(admitted) <= self._work.buffer.waiting_max
        return has_space and len(partition.completed_above) < COMPLETIONS_MAX // 2

    def _partition_of(self, key: str) -> PartitionWork | None:
        partition = self._work.partitions.get(partition_of(key, self._work.partition_count))
        return partition if partition and _is_served(partition) else None


def _is_served(partition: PartitionWork) -> bool:
    return not (partition.is_quiet or partition.is_former)
