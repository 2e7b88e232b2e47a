"""Make the timers of asyncio and trio durable (docs/adr/0068).

A timer is recorded as a sleep if it is pending when the run is suspended, or if it expires during a
call. A replay sets it again, and the scheduler fires it early, at its place among the outcomes.

For example, a run that waits inside `asyncio.timeout(3600)` gets the journal entry "#timer
3600s#1", which wakes it after an hour. The name has the duration, and a count of the timers with
that duration. An entry's *position* is its place in the order of outcomes. A *tick* is a timer that
fires with no call of the run since the previous one; their limit keeps a polling loop from filling
the journal.

The scheduler calls `add` for each timer that the function sets, and `record_pending` before it
suspends the run. In a replay, it calls `next_outcome` and `fire`.
"""

from collections import Counter
from collections.abc import Iterable
from math import ceil, inf
from typing import Final, NamedTuple

from tremula.limits.events import DELAY_MS_MAX
from tremula.limits.workflows import ENTRIES_WAITING_MAX, JOURNAL_ENTRIES_MAX
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import COMPLETED, TIMER_PREFIX, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.open_calls import CallStage, OpenCalls, order_of
from tremula.workflows.runtimes.base import LoopRuntime, LoopTimer
from tremula.workflows.waits import SleepCall

SHORTEST_S: Final = 0.075  # a shorter timer would fire by itself in the middle of a replay
TICKS_MAX: Final = 100  # timers of one journal that lead to no call, as in a polling loop
_CLOCK_ERROR_S: Final = 0.01
_LONG_MS: Final = 30 * 60_000  # a shorter timer rarely spans a deploy, and costs little to repeat

_UNNAMED_WARNING: Final = (
    "a timer of asyncio or trio is matched by its duration, so a deploy that changes the duration"
    " starts it again. A wait's timeout= and run.sleep are matched by name"
)
_warned_queues: Final[set[str]] = set()


class DueTimer(NamedTuple):
    """A recorded timer whose time has passed."""

    entry: ReplayEntry
    timer: LoopTimer | None  # None if a deploy has removed it


class Timers:
    """The timers of one call of a workflow function, and their entries."""

    def __init__(self, journal: Journal, runtime: LoopRuntime) -> None:
        self._journal = journal
        self._runtime = runtime
        self._counts: Counter[int] = Counter()
        self._names: dict[LoopTimer, str] = {}
        self._watched: dict[LoopTimer, None] = {}  # were pending at the last check
        self.expired: list[tuple[str, int]] = []  # names and positions that are not recorded yet
        # The recorded timers that the function has not set again in this attempt.
        self._unmatched = set(journal.replay.timers)
        self._recorded = set(journal.replay.timers)  # including those in `expired`
        self._ticks = 0
        self._is_ticking = False  # no call has begun or ended since a timer fired

    def add(self, timer: LoopTimer) -> None:
        """Name a new timer by its duration, rounded to seconds to hide the error of measuring
        it."""
        duration_s = timer.due_at - self._runtime.now()
        if not SHORTEST_S <= duration_s < DELAY_MS_MAX / 1000:
            return
        seconds = ceil(duration_s - _CLOCK_ERROR_S)
        self._counts[seconds] += 1
        name = f"{TIMER_PREFIX}{seconds}s#{self._counts[seconds]}"
        self._names[timer] = name
        self._watched[timer] = None
        self._unmatched.discard(name)

    def note_call(self) -> None:
        self._is_ticking = False

    def is_durable(self, timer: LoopTimer) -> bool:
        """Check whether a timer would wake the run."""
        if timer not in self._names:
            return False
        is_polling = self._is_ticking and self._ticks >= TICKS_MAX
        is_full = len(self._recorded) >= JOURNAL_ENTRIES_MAX
        return not (is_polling or is_full) or self._entry_of(timer) is not None

    def waiting(self) -> list[str]:
        """Return the names of the recorded timers that are not due."""
        entries = self._journal.entries
        return [name for name in self._journal.replay.timers if entries[name].state == WAITING]

    def next_outcome(self, calls: OpenCalls) -> DueTimer | None:
        """Return a recorded timer that is the next outcome."""
        replay = self._journal.replay
        due = self._first_due(calls[CallStage.INTERRUPTED])
        if due is None:
            return None
        ended = calls.first_ended()
        if ended is not None and order_of(self._journal.entries[ended.name]) < order_of(due.entry):
            return None
        if replay.has_arrived_at(due.entry):
            return due
        # The missing calls are still to come, or a deploy has removed them.
        if not calls.all or calls[CallStage.NEW] or calls[CallStage.BUSY]:
            return None
        if any(replay.is_next(call.name) for call in calls[CallStage.INTERRUPTED]):
            return None
        return None if self._has_unrecorded_before(due.timer) else due

    def _first_due(self, interrupted: Iterable[JournaledCall]) -> DueTimer | None:
        """Return the timer to fire next, given the calls that wait for their interruption."""
        replay = self._journal.replay
        due = self._due()
        for call in interrupted:
            cause = replay.predecessor_of(call.name)
            if cause is not None and cause in self._unmatched:  # a deploy has changed or removed it
                replacement = next(iter(self._unrecorded()), None)
                due.append(DueTimer(self._journal.entries[cause], replacement))
        return min(due, key=lambda each: order_of(each.entry), default=None)

    def has_due_before(self, entry: ReplayEntry) -> bool:
        """Check whether a timer has yet to fire that was due before an entry ended."""
        return any(order_of(each.entry) < order_of(entry) for each in self._due())

    def _has_unrecorded_before(self, timer: LoopTimer | None) -> bool:
        due_at = inf if timer is None else timer.due_at
        return any(each.due_at < due_at for each in self._unrecorded())

    def fire(self, due: DueTimer) -> None:
        """Fire a recorded timer now, and note that the function has received this outcome."""
        self._journal.receive(due.entry.name)
        self._unmatched.discard(due.entry.name)
        self._count_tick()
        if due.timer is not None:
            self._watched.pop(due.timer, None)
            due.timer.fire()

    def _count_tick(self) -> None:
        if self._is_ticking:
            self._ticks += 1
        self._is_ticking = True

    def note_expired(self, *, is_racing: bool) -> None:
        """Give a position to the timers that have fired by themselves. One without an entry needs
        it only if it has raced with a call, which would win in a replay."""
        replay = self._journal.replay
        for timer in [each for each in self._watched if not each.is_pending()]:
            del self._watched[timer]
            if not (timer.has_expired() and self.is_durable(timer)):
                continue
            name = self._names[timer]
            if name in self._journal.entries:
                self._journal.receive(name)
                self._count_tick()
            elif is_racing:
                replay.has_branches = True
                self._recorded.add(name)
                self.expired.append((name, replay.receive(name) or 0))
                self._count_tick()

    async def record_expired(self) -> None:
        while self.expired:
            name, position = self.expired[0]
            self._journal.receipts.insert(0, (name, position))
            await self._sleep(name).start()
            del self.expired[0]

    async def record_pending(self, pending: Iterable[LoopTimer]) -> None:
        """Let these timers wake the run, and no others."""
        self._watched.clear()  # what they cause from now on is left to the next attempt
        durable = sorted(filter(self.is_durable, pending), key=lambda timer: timer.due_at)
        by_name = {self._names[timer]: timer for timer in durable[:ENTRIES_WAITING_MAX]}
        for name in self.waiting():
            if name not in by_name:
                # The function has cancelled this timer, so end its entry.
                await self._sleep(name).record("workflow.interrupt", name, "sleep", None, 0)
        for name, timer in by_name.items():
            entry = self._entry_of(timer)
            if entry is not None and entry.state in (WAITING, COMPLETED):
                continue
            if entry is None and len(self._recorded) >= JOURNAL_ENTRIES_MAX:
                continue
            self._recorded.add(name)
            remaining_ms = ceil((timer.due_at - self._runtime.now()) * 1000)
            await self._sleep(name, max(0, remaining_ms)).start()
            if name.endswith("#1"):  # once for each duration
                self._warn_of_deploys(name, remaining_ms)

    def _warn_of_deploys(self, name: str, remaining_ms: int) -> None:
        queue = self._journal.attempt.queue
        is_logged = remaining_ms > _LONG_MS and queue not in _warned_queues
        if is_logged:
            _warned_queues.add(queue)
        self._journal.warn(name, _UNNAMED_WARNING, is_logged=is_logged)

    def _sleep(self, name: str, duration_ms: int = 0) -> SleepCall:
        call = SleepCall(self._journal, name, duration_ms=duration_ms)
        call.is_in_branch = True  # so that all later outcomes get a position
        return call

    def _entry_of(self, timer: LoopTimer) -> ReplayEntry | None:
        return self._journal.entries.get(self._names.get(timer, ""))

    def _due(self) -> list[DueTimer]:
        """Return the pending timers whose entries say that their time has passed."""
        due = []
        for timer in self._runtime.pending_timers():
            entry = self._entry_of(timer)
            if entry is not None and (entry.position or entry.state == COMPLETED):
                due.append(DueTimer(entry, timer))
        return due

    def _unrecorded(self) -> list[LoopTimer]:
        """Return the timers that a suspension would add to the journal, the earliest first."""
        durable = filter(self.is_durable, self._runtime.pending_timers())
        unrecorded = (timer for timer in durable if self._entry_of(timer) is None)
        return sorted(unrecorded, key=lambda timer: timer.due_at)
