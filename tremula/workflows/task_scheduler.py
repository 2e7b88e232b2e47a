"""The scheduler of an async workflow, whose tasks make calls concurrently.

A call is a step or a wait, whose outcome the run's journal records. Each attempt replays the
function from the start, and its tasks (branches) must see the outcomes in the same order each time.
An *interruption* is a call whose task the function has cancelled, as a timeout does. An *orphan* is
a call that the function no longer waits for. `OpenCalls` keeps each call in a `CallStage`.

The calls block, and the worker's task resumes them by these rules, of which the first wins:

1. The function receives one outcome at a time, in the order of the earlier attempts. A recorded
   timer of the event loop is such an outcome. Cancelled calls to hooks are withdrawn first, so
   that the function gets the results of those that have committed before any cancellation.
2. Branches that a failed `gather`, or the end of the function, has left behind are cancelled.
   Their calls to hooks end first, and only then does that `gather` raise (gathers.py).
3. New calls start once those branches have ended and all interruptions are recorded. If the
   thread of a step is left running, or a step needs another process, the other steps finish,
   and then the attempt ends.
4. If only waits are left, the pending timers are recorded, and the run is suspended.

Only rule 1 applies while the function has no open call, or waits in `run.restart`. A `gather` whose
branches have ended raises before any rule applies.

Between two decisions the tasks get a few rounds of the event loop to react. A function without
tasks of its own needs only the last rule, so its other calls do not block.
"""

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from math import inf
from typing import Any, Final

import outcome

from tremula.runtime.api.exceptions import Snooze
from tremula.workflows.attempt import REFUSALS
from tremula.workflows.calls import JournaledCall
from tremula.workflows.cancellation import Cancellation
from tremula.workflows.entries import CANCELLED, WAITING, ReplayEntry
from tremula.workflows.gathers import FailedGathers
from tremula.workflows.journal import Journal
from tremula.workflows.left_steps import GRACE_S
from tremula.workflows.open_calls import CallStage, OpenCalls, is_new_cancellation
from tremula.workflows.orphans import Orphans
from tremula.workflows.replay import INTERRUPTION_MARGIN_S
from tremula.workflows.runtimes.base import LoopEvent, LoopRuntime, LoopTimer, TaskRole
from tremula.workflows.scheduler import POLL_S, Scheduler
from tremula.workflows.timers import SHORTEST_S, Timers
from tremula.workflows.types import RunCancelled, Suspended
from tremula.workflows.waits import withdraw

RESULT_ROUNDS: Final = 4  # of the event loop, in which a result reaches a task that waits for it
SETTLE_ROUNDS: Final = 24  # in which an exception passes through several nested task groups
START_ROUNDS: Final = 8  # in which new tasks, also nested ones, make their first call
TIMER_ROUNDS: Final = 8  # in which a timer cancels a call, also through `wait_for` and a group
TIMER_HOLD_S: Final = 5.0  # how long an idle run stays in memory for a timer that is not durable
UNWIND_S: Final = 1.0  # after which a function that has not unwound is cancelled
DISCARDED_WARNING: Final = (
    "the hook has committed, but a cancelled gather may discard its result. Pass timeout= to"
    " run.call, or note the result in the task that makes the call"
)
TIMER_WARNING: Final = (
    "this timer of asyncio or trio is not recorded: it does not wake a suspended run, and each"
    " replay waits for it again. Pass timeout= to the step or wait, or use run.sleep"
)


class Next(Enum):
    """The next action of the worker's task after a rule has applied."""

    DECIDE = auto()  # again, once the tasks have reacted
    WAIT = auto()  # until a task or the cluster has news


class TaskScheduler(Scheduler):
    """The function's tasks block in the `wait_for_` methods, and `_decide` resumes them."""

    def __init__(self, journal: Journal, cancellation: Cancellation, runtime: LoopRuntime) -> None:
        super().__init__(journal, cancellation)
        self._runtime = runtime
        self._calls = OpenCalls(runtime)
        self._timers = Timers(journal, runtime)
        self._gathers = FailedGathers(self._attempt, runtime, self._note_held_gather)
        self._replay = journal.replay
        self._has_seen_exception = False  # without one there are no orphans
        self._wakeup = runtime.new_event()
        self._changed_at = runtime.now()
        self._quiet_rounds = 0  # since the last change
        self._rounds_due = 0  # before the next decision
        self._restart: LoopEvent | None = None
        self._grace_ends_at = inf  # for running steps, once the function ends or restarts
        self._result: outcome.Outcome[Any] | None = None
        self._attempt.on_stop.append(self._unwind)

    # --- in the function's tasks ---

    def open(self, call: JournaledCall) -> None:
        """Register a call that a task has begun to await."""
        self._replay.has_branches |= call.is_in_branch
        self._has_seen_exception |= call.is_cleanup
        self.note_expired_timers()
        self._timers.note_call()
        self._calls.move(call, CallStage.BUSY)
        self._gathers.opened(call)
        self._runtime.set_in_call(call.task, True)
        if call.is_in_branch and call.entry is not None:
            self._note_change(RESULT_ROUNDS)  # the first time, its siblings had time to start
        elif not self._is_watching and self._runtime.now() >= self._watch_at:
            self._wakeup.set()

    def close(self, call: JournaledCall, *, has_raised: bool) -> None:
        """Forget a call that returns to the function, and give the other tasks time to react."""
        self._timers.note_call()
        self._calls.remove(call)
        self._gathers.closed(call)
        if call.kind == "call" and not has_raised and self._runtime.may_discard_result(call.task):
            self._journal.warn(call.name, DISCARDED_WARNING)
        self._runtime.set_in_call(call.task, False)
        self._has_seen_exception |= has_raised
        if self._replay.has_branches:
            self._note_change(SETTLE_ROUNDS if has_raised else RESULT_ROUNDS)

    async def wait_for_start(self, call: JournaledCall) -> None:
        """Block a call until it may start new work (rule 3)."""
        must_wait = self._has_unrecorded() or self._attempt.left_steps.are_running
        must_wait |= call.needs_other_process
        if self._replay.has_branches or must_wait or self._runtime.is_cancel_pending():
            await self._resumed(self._block(call, CallStage.NEW))

    async def wait_for_cluster(self, call: JournaledCall) -> None:
        """Block a call until the cluster has ended its wait, or the run is suspended (rule 4)."""
        if self._runtime.is_cancel_pending():  # the run must not be suspended before it is raised
            await self._runtime.sleep(0)
        await self._resumed(self._block(call, CallStage.WAITING))

    async def wait_for_withdrawal(self, call: JournaledCall) -> bool:
        """Block a cancelled call until no cancelled call to a hook can commit (rule 1).

        Return True if it is one of those, and has ended. Its task is then cancelled at its next
        await. Other calls wait too, because `gather` raises with the first of its tasks.
        """
        if not any(each.kind == "call" for each in self._calls.all):
            return False
        if self._attempt.outcome is not None or self._runtime.is_worker_stopping():
            return False
        self._replay.has_branches = True  # outcomes now race with the cancellation
        await self._runtime.wait_while_cancelled(self._block(call, CallStage.WITHDRAWING))
        self._attempt.check()
        has_ended = call.kind == "call" and call.entry is not None and call.entry.has_ended
        if has_ended:
            self._runtime.defer_cancellation()
        return has_ended

    async def wait_for_interruption(self, call: JournaledCall) -> None:
        """Block a replayed call until the function cancels it again, or the time for that is up."""
        await self._resumed(self._block(call, CallStage.INTERRUPTED))

    def note_expired_timers(self) -> None:
        """Put the timers that have fired ahead of any further outcome."""
        if self._runtime.has_set_timer:
            calls = self._calls
            is_replaying = self._replay.unreached or calls[CallStage.INTERRUPTED]
            self._timers.note_expired(is_racing=bool(calls.all) and not is_replaying)

    def is_behind_timer(self, entry: ReplayEntry) -> bool:
        """Return whether a wait has ended only after a recorded timer that has yet to fire."""
        if not self._replay.timers or entry.position or entry.kind in ("step", "call"):
            return False
        return entry.state != CANCELLED and self._timers.has_due_before(entry)

    async def wait_for_timers(self, call: JournaledCall) -> None:
        """Block a call until the earlier timers have had their chance to cancel it."""
        await self._resumed(self._block(call, CallStage.ENDED))

    async def wait_for_turn(self, call: JournaledCall) -> None:
        """Block a call until its outcome is the next one for the function (rule 1)."""
        if self._replay.has_branches:
            await self._runtime.shield_repeatable(self._block(call, CallStage.ENDED).wait)
            self._attempt.check()

    async def wait_for_restart(self) -> None:
        """Block `run.restart` until no step is running, or their grace period has ended."""
        if self._restart is None:
            self._restart = self._runtime.new_event()
        self._grace_ends_at = self._runtime.now() + GRACE_S
        self._note_change(1)
        try:
            await self._resumed(self._restart)
        except BaseException:
            self._restart = None
            raise

    def check_cancellation(self, call: JournaledCall) -> None:
        """The worker's task does the polling."""

    def _block(self, call: JournaledCall, stage: CallStage) -> LoopEvent:
        self._attempt.check()
        self._note_change(1 if self._replay.has_branches else 0)
        return self._calls.block(call, stage)

    async def _resumed(self, event: LoopEvent) -> None:
        await event.wait()
        if self._runtime.is_cancel_pending():  # it came after the event, and must still win
            await self._runtime.sleep(0)
        self._attempt.check()

    def _note_change(self, rounds: int) -> None:
        """Wake the worker's task, which lets this many rounds pass before its next decision."""
        self._rounds_due = max(self._rounds_due, rounds)
        self._quiet_rounds = 0
        self._changed_at = self._runtime.now()
        self._wakeup.set()

    def _note_held_gather(self) -> None:
        self._has_seen_exception = True
        self._note_change(SETTLE_ROUNDS)

    def _add_timer(self, timer: LoopTimer) -> None:
        self._timers.add(timer)
        if self._replay.timers:
            self._wakeup.set()  # its entry may be due

    def _unwind(self) -> None:
        """Resume every call, which then raises Suspended."""
        for call in list(self._calls.all):
            if call.running is not None:
                call.running.stop()
                self._attempt.left_steps.add(call.name, call.running)
            self._runtime.discard_result(call.task)
            self._calls.remove(call)
        self._gathers.release_all()
        if self._restart is not None:
            self._restart.set()
        self._wakeup.set()

    # --- in the worker's task ---

    async def run(self, function: Callable[[], Awaitable[Any]]) -> outcome.Outcome[Any]:
        async def main() -> None:
            self._result = await outcome.acapture(function)
            self._grace_ends_at = self._runtime.now() + GRACE_S
            self._note_change(0)

        self._runtime.on_timer.append(self._add_timer)
        await self._runtime.supervise(main, self._supervise())
        self._attempt.check()
        assert self._result is not None, "the attempt was not stopped"
        return self._result

    async def _supervise(self) -> None:
        try:
            await self._make_decisions()
        except REFUSALS as error:
            self._attempt.give_up(f"a write to the journal was refused: {error.message()}")
        except Suspended:
            pass
        except BaseException:
            self._attempt.stop(Snooze())
            raise
        # The function may be blocked on a task that has unwound, through a lock or a queue.
        cancel_at = self._runtime.now() + UNWIND_S
        while self._result is None and self._runtime.now() < cancel_at:
            await self._sleep_until(cancel_at)

    async def _make_decisions(self) -> None:
        """Let the tasks react, poll the cluster when due, and apply the rules, until the end."""
        while True:
            while self._rounds_due:
                self._rounds_due -= 1
                self._quiet_rounds += 1
                await self._runtime.next_round()
            self._attempt.check()
            if self._result is not None and not self._calls.all:
                return
            if self._gathers.can_release:  # before any other outcome, as in each replay
                if not self._settle():
                    self._gathers.release_next()
                    self._note_change(SETTLE_ROUNDS)
            elif self._has_news or self._runtime.now() >= self._polled_at + POLL_S:
                await self._poll()
            elif await self._decide() is Next.WAIT and not self._has_news:
                await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        """Sleep until a task or the cluster has news. The next poll covers a failed watch."""
        if self._runtime.now() < self._watch_at and not self._waiting_names():
            await self._sleep_until(self._watch_at)
            return
        if not self._is_watching and (self._calls.all or self._waiting_names()):
            self._is_watching = True
            self._runtime.start_helper(self._watch)
        poll_at = self._polled_at + POLL_S
        await self._sleep_until(min(poll_at, self._calls.hold_until() or poll_at))

    async def _watch(self) -> None:
        await super()._watch()
        self._wakeup.set()

    def _waiting_names(self) -> list[str]:
        return [call.name for call in self._calls[CallStage.WAITING]] + self._timers.waiting()

    async def _sleep_until(self, moment: float) -> None:
        self._wakeup = self._runtime.new_event()
        await self._runtime.wait(self._wakeup, moment - self._runtime.now())

    async def _poll(self) -> None:
        """Resume the waits that have ended, and notice a cancellation of the run."""
        waiting = self._calls[CallStage.WAITING]
        names = self._waiting_names()
        self._has_news = False
        if (self._calls.all or names) and await self._journal.poll(names):
            self._cancellation.on_requested()
        self._polled_at = self._runtime.now()
        for call in list(waiting):
            if self._journal.entries[call.name].state != WAITING:
                self._resume(call, CallStage.BUSY)

    def _resume(self, call: JournaledCall, stage: CallStage) -> None:
        self._calls.move(call, stage)
        self._note_change(0)

    async def _decide(self) -> Next:
        """Apply the first rule that fits. One that does not fit returns None."""
        decision = (
            await self._deliver_outcome()  # rule 1
            or self._allow_restart()  # which excludes the other rules
            or await self._abandon_hook_calls()  # rule 2
        )
        if decision is not None:
            return decision
        orphans = self._find_orphans()
        return (
            self._cancel_orphans(orphans)  # the rest of rule 2
            or await self._start_calls(orphans)  # rule 3
            or await self._suspend_if_idle()  # rule 4
        )

    def _settle(self) -> bool:
        """Schedule more rounds of the loop, unless the tasks have had enough to become blocked.

        Return True if any were scheduled. The caller then postpones its decision.
        """
        if not self._replay.has_branches and self._runtime.is_root_alone():
            return False
        rounds = SETTLE_ROUNDS if self._replay.has_branches else START_ROUNDS
        self._rounds_due = max(0, rounds - self._quiet_rounds)
        return self._rounds_due > 0

    def _has_unrecorded(self) -> bool:
        return bool(self.interruptions.pending or self._timers.expired) or self._journal.has_notes

    async def _record_pending(self) -> None:
        await self._timers.record_expired()
        await self.interruptions.record()
        await self._journal.send_notes()

    # --- rule 1: the function receives one outcome at a time ---

    async def _deliver_outcome(self) -> Next | None:
        if self._calls[CallStage.RETURNING]:
            return Next.WAIT  # the previous outcome is still on its way
        if self._calls[CallStage.WITHDRAWING] and (self._settle() or await self._withdraw_calls()):
            return Next.DECIDE
        if decision := self._deliver_timer():
            return decision
        if not self._calls.all and self._restart is None:
            self._cancel_blocked_function()
            return Next.WAIT
        if self._cancellation.is_spreading:
            self._calls.stop_cancellable_steps()
        return self._repeat_interruption() or await self._resume_next_call()

    async def _withdraw_calls(self) -> bool:
        """Withdraw the cancelled calls to hooks, and resume those that have ended first.

        Return False if that was done already.
        """
        has_changed = False
        for call in list(self._calls[CallStage.WITHDRAWING]):
            if call.kind != "call" or call.entry is None:
                continue
            if call.entry.state == WAITING:
                await withdraw(self._journal, call.name)
                has_changed = True
            if call.entry.has_ended:
                self._resume(call, CallStage.RETURNING)
                has_changed = True
        return has_changed

    def _deliver_timer(self) -> Next | None:
        """Fire a recorded timer that is the next outcome."""
        self.note_expired_timers()
        timer = self._timers.next_outcome(self._calls) if self._replay.timers else None
        if timer is None:
            return None
        if not self._settle():  # a task may be about to cancel it
            self._timers.fire(timer)
            self._note_change(SETTLE_ROUNDS)
        return Next.DECIDE

    def _repeat_interruption(self) -> Next | None:
        """Wait for a recorded interruption that is the next outcome."""
        for call in self._calls[CallStage.INTERRUPTED]:
            if self._journal.entries[call.name].position and self._replay.is_next(call.name):
                return Next.DECIDE if self._settle() else self._await_interruption(call)
        return None

    async def _resume_next_call(self) -> Next | None:
        """Results come first, then the function's own cancellations, and last that of the run."""
        ended = self._calls.first_ended()
        if not self._replay.is_next(None if ended is None else ended.name) and self._settle():
            return Next.DECIDE  # a task may be on its way to an earlier entry
        if ended is not None and not is_new_cancellation(ended.entry):
            self._resume(ended, CallStage.RETURNING)
            return Next.DECIDE
        if self._calls[CallStage.WITHDRAWING]:
            return self._resume_withdrawn_call()
        return None if ended is None else await self._spread_cancellation(ended)

    def _resume_withdrawn_call(self) -> Next:
        """Let one cancellation propagate, unless a call to a hook is still being sent."""
        if any(call.kind == "call" for call in self._calls[CallStage.BUSY]):
            return Next.WAIT
        self._resume(next(iter(self._calls[CallStage.WITHDRAWING])), CallStage.RETURNING)
        return Next.DECIDE

    async def _spread_cancellation(self, cancelled: JournaledCall) -> Next:
        """Raise a cancellation only once every branch has it, or a task group would hide it."""
        calls = self._calls
        if self._cancellation.is_spreading:
            for call in list(calls[CallStage.NEW]):
                if not call.is_cleanup:
                    self._resume(call, CallStage.BUSY)
            if any(not call.is_cleanup for call in calls[CallStage.BUSY]):
                return Next.WAIT
            if calls[CallStage.WAITING]:
                changed_at = self._changed_at
                waiting = len(calls[CallStage.WAITING])
                await self._poll()
                if len(calls[CallStage.WAITING]) != waiting or self._changed_at != changed_at:
                    return Next.DECIDE
        self._resume(cancelled, CallStage.RETURNING)
        return Next.DECIDE

    def _cancel_blocked_function(self) -> None:
        """Raise a cancellation that has ended only background tasks, on whose event or queue the
        function would wait forever."""
        root = self._runtime.root
        if self._cancellation.is_unaware(root) and self._runtime.now() >= self._changed_at + POLL_S:
            self._cancellation.on_raised(root)
            self._runtime.raise_in_root(RunCancelled())

    def _await_interruption(self, call: JournaledCall) -> Next:
        """Wait for the cancellation of a task for as long as it took the first time."""
        if self._role_of(call) is TaskRole.ORPHAN:
            self._cancel(call)
            return Next.DECIDE
        if self._runtime.next_timer() is not None:
            self._journal.warn(call.name, TIMER_WARNING)
        entry = self._journal.entries[call.name]
        took_ms = entry.interrupted_after_ms or (entry.ended_ms or 0) - entry.started_ms
        took_ms = max(0, took_ms - self._replay.skipped_ms())
        if self._runtime.now() < self._changed_at + took_ms / 1000 + INTERRUPTION_MARGIN_S:
            return Next.WAIT
        self._resume(call, CallStage.BUSY)
        return Next.DECIDE

    def _allow_restart(self) -> Next | None:
        """Resume `run.restart` once no step is running, or their grace period has ended."""
        if self._restart is None:
            return None
        if not self._calls[CallStage.BUSY] or self._runtime.now() >= self._grace_ends_at:
            self._restart.set()
        return Next.WAIT

    # --- rule 2: branches that were left behind are cancelled ---

    async def _abandon_hook_calls(self) -> Next | None:
        """Let their calls to hooks record that they fail, and wait until all have done so."""
        abandoned = self._gathers.calls_to_abandon()
        if not abandoned:
            return None
        if self._has_unrecorded():
            await self._record_pending()
            return Next.DECIDE
        blocked = [call for call in abandoned if call not in self._calls[CallStage.BUSY]]
        for call in blocked:
            call.is_abandoned = True
            self._resume(call, CallStage.BUSY)
        return Next.DECIDE if blocked else Next.WAIT

    def _role_of(self, call: JournaledCall) -> TaskRole:
        return self._runtime.role_of(call.task) if self._result is None else TaskRole.ORPHAN

    def _find_orphans(self) -> Orphans | None:
        """Return the calls that the function is not waiting for, if that matters now."""
        matters = self._calls[CallStage.NEW] or not self._calls[CallStage.BUSY]
        if self._result is None and not (self._has_seen_exception and matters):
            return None
        roles = {call: self._role_of(call) for call in self._calls.all}
        return Orphans(self._calls, roles, self._runtime)

    def _cancel_orphans(self, orphans: Orphans | None) -> Next | None:
        if orphans is None:
            return None
        is_overdue = self._result is not None and self._runtime.now() >= self._grace_ends_at
        cancellable = orphans.cancellable(is_overdue=is_overdue)
        for call in cancellable:
            if call.running is not None:
                call.running.should_stop = True
            self._cancel(call)
        return Next.DECIDE if cancellable else None

    def _cancel(self, call: JournaledCall) -> None:
        self._runtime.cancel(call.task)
        self._note_change(RESULT_ROUNDS)

    # --- rule 3: new calls start ---

    async def _start_calls(self, orphans: Orphans | None) -> Next | None:
        """Record what is pending, start new calls, and wait while any call is busy."""
        calls = self._calls
        startable = list(calls[CallStage.NEW]) if orphans is None else orphans.startable()
        startable = calls.within_wait_limit(startable)
        is_active = self._result is None or startable or calls[CallStage.WAITING]
        if is_active and self._has_unrecorded():
            await self._record_pending()
            return Next.DECIDE
        if startable and self._attempt.left_steps.are_running:
            if calls[CallStage.BUSY]:
                return Next.WAIT
            await self.unwind_if_stuck()
        for call in startable:
            if not call.needs_other_process:
                self._resume(call, CallStage.BUSY)
        if calls[CallStage.BUSY]:
            return Next.WAIT
        if startable:  # they all need another process
            raise await self._release()
        return None

    # --- rule 4: the run is suspended ---

    async def _suspend_if_idle(self) -> Next:
        """Every call is blocked. Keep the run in memory only if that may be about to change."""
        if self._calls.hold_until() is not None:
            return Next.WAIT
        if self._settle():
            return Next.DECIDE
        if self._calls[CallStage.WAITING]:
            return await self._suspend_unless_timer_is_near()
        for call in list(self._calls[CallStage.INTERRUPTED]):
            if self._await_interruption(call) is Next.DECIDE:
                return Next.DECIDE
        return Next.WAIT

    async def _suspend_unless_timer_is_near(self) -> Next:
        waiting = list(self._calls[CallStage.WAITING])
        timers = self._runtime.pending_timers()
        volatile = [timer.due_at for timer in timers if not self._timers.is_durable(timer)]
        if volatile:
            for call in waiting:
                self._journal.warn(call.name, TIMER_WARNING)
            # Children may need the worker's slot.
            has_children = any(call.kind == "children" for call in waiting)
            hold_s = SHORTEST_S if has_children else TIMER_HOLD_S
            if min(volatile) <= self._changed_at + hold_s:
                return Next.DECIDE if self._journal.has_notes else Next.WAIT
        if await self._has_timer_just_fired():
            return Next.DECIDE
        self._replay.has_branches |= bool(timers)  # if one fires meanwhile, nothing may start
        await self._timers.record_pending(dict.fromkeys(timers + self._runtime.pending_timers()))
        if any(call.running is not None for call in self._calls[CallStage.NEW]):
            raise await self._release()  # a suspension would claim that all steps are recorded
        raise await self._suspend(waiting)

    async def _has_timer_just_fired(self) -> bool:
        """Such a timer is no longer listed, and its cancellation has yet to reach a call."""
        if not self._runtime.has_set_timer and self._runtime.is_root_alone():
            return False
        before = list(self._calls.all)
        for _ in range(TIMER_ROUNDS):
            await self._runtime.next_round()
        return list(self._calls.all) != before or bool(self._rounds_due)
