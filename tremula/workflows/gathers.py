"""Let `asyncio.gather` raise only once the calls to hooks in its other branches have ended.

Otherwise the function would decide what to undo while they can still commit. So a failed `gather`
is *held*, and those calls are *abandoned*: each fails, unless its hook was first. Their outcomes
are recorded like any other, so a replay releases the `gather` at the same point.
"""

from collections.abc import Callable, Iterator
from typing import Any

from tremula.workflows.attempt import RunAttempt
from tremula.workflows.calls import JournaledCall
from tremula.workflows.hook_calls import HookCall
from tremula.workflows.runtimes.base import LoopRuntime, TaskRole


class FailedGathers:
    """The held gathers of one attempt, and the calls that they wait for."""

    def __init__(
        self, attempt: RunAttempt, runtime: LoopRuntime, on_held: Callable[[], None]
    ) -> None:
        self._attempt = attempt
        self._runtime = runtime
        self._on_held = on_held
        self._releases: list[Callable[[], None]] = []
        self._calls: dict[HookCall, None] = {}
        # A branch gets one such failure, or a loop that repeats a failed call would never end.
        self._failed_tasks: set[Any] = set()
        self._repetitions: set[HookCall] = set()  # they do not start, like any call of an orphan

    def opened(self, call: JournaledCall) -> None:
        if not isinstance(call, HookCall) or not call.is_in_branch:
            return
        self._calls[call] = None
        self._runtime.intercept_gathers(call.task, self._hold)
        if not call.is_cleanup and not self._failed_tasks.isdisjoint(self._tasks_of(call)):
            self._repetitions.add(call)

    def closed(self, call: JournaledCall) -> None:
        if isinstance(call, HookCall):
            self._calls.pop(call, None)
        if self._calls:  # a gather may have adopted tasks that were already running
            self._runtime.intercept_gathers(call.task, self._hold)
        if self._releases and call.entry is not None and call.entry.is_abandoned:
            self._failed_tasks.update(self._tasks_of(call))

    def _tasks_of(self, call: JournaledCall) -> Iterator[Any]:
        """Yield a call's task, and those that wait for it within its branch."""
        outermost = self._runtime.branch_of(call.task).task
        for task in [call.task, *self._runtime.ancestors(call.task)]:
            yield task
            if task is outermost:
                return

    def _hold(self, release: Callable[[], None]) -> None:
        if self._attempt.outcome is None and (self._releases or any(self._awaited_calls())):
            self._releases.append(release)
            self._on_held()
        else:
            release()

    def _awaited_calls(self) -> Iterator[HookCall]:
        for call in self._calls:
            is_orphan = self._runtime.role_of(call.task) is TaskRole.ORPHAN
            if is_orphan and call not in self._repetitions:
                yield call

    def calls_to_abandon(self) -> list[HookCall]:
        """Return the calls that a held gather waits for, except for cleanup, which must finish."""
        if not self._releases:
            return []
        return [call for call in self._awaited_calls() if not call.is_cleanup]

    @property
    def can_release(self) -> bool:
        return bool(self._releases) and not any(self._awaited_calls())

    def release_next(self) -> None:
        """Let the gather raise that has failed first."""
        self._releases.pop(0)()
        if not self._releases:
            self._failed_tasks.clear()
            self._repetitions.clear()

    def release_all(self) -> None:
        while self._releases:
            self.release_next()
