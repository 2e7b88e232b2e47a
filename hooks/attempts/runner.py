"""The interface that runs attempts for one handler type, and the tasks that they run in."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Protocol

import trio

from hooks.attempts.attempt import Attempt
from hooks.configuration.definition import HandlerDefinition, HandlerType
from tremula.jobs.definition import Policy
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.plans import FunctionPlan

OnEnd = Callable[[Outcome | None], None]
"""Called once with an attempt's outcome, or with None if the attempt was stopped."""
Stop = Callable[[], None]
"""Stops an attempt, as far as its handler type allows. Does nothing after the attempt has ended."""
_Execute = Callable[[Attempt], Awaitable[Outcome]]


class Tasks:
    """Starts attempts in the order of the calls to `start`, which the caller makes by priority.

    Trio schedules new tasks in arbitrary order, so each task takes the oldest waiting attempt.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._waiting: deque[tuple[_Execute, Attempt, trio.CancelScope, OnEnd]] = deque()

    def start(self, execute: _Execute, attempt: Attempt, on_end: OnEnd) -> Stop:
        """Run an attempt in its own task."""
        scope = trio.CancelScope()
        self._waiting.append((execute, attempt, scope, on_end))
        self._nursery.start_soon(self._run_next)
        return scope.cancel

    async def _run_next(self) -> None:
        await trio.lowlevel.checkpoint()  # let an attempt that was just stopped end first
        execute, attempt, scope, on_end = self._waiting.popleft()
        outcome: Outcome | None = None
        with scope:
            outcome = await execute(attempt)
        on_end(outcome)


class Runner(Protocol):
    """Runs attempts.

    Python handlers share one process, the handler host. If that is killed because of another
    attempt, the runner retries the interrupted ones internally and reports no failure for them.
    """

    is_silent: bool = False
    """Whether its heartbeat is overdue."""
    is_lost: bool = False
    """Whether its connection has closed. Its attempts may still run."""

    async def execute(self, attempt: Attempt) -> Outcome:
        """Run an attempt. Cancelling the call stops it."""
        ...

    def job_policy(self, attempt: Attempt) -> Policy:
        """Return the retry options that `@job` has given the attempt's function."""
        return Policy()

    def plan_of(self, function_id: str | None) -> FunctionPlan | None:
        """Return where and on which loop a Python function runs, if that is known."""
        return None

    def problem_of(self, handler: HandlerDefinition) -> str | None:
        """Return why a handler's attempts wait instead of running, if they do."""
        return None

    def awaits_shutdown(self, handler: HandlerDefinition) -> bool:
        """Return whether a handler's attempts wait for the `@on_shutdown` of an old process."""
        return False

    def is_stalled(self, handler: HandlerDefinition) -> bool:
        """Return whether the code of a further attempt could not begin now."""
        return False

    def has_suspect(self) -> bool:
        """Return whether it is stalled on purpose, because an event must run alone."""
        return False

    def recall(self, handler: HandlerDefinition) -> None:
        """End a handler's attempts whose code has not begun, without an outcome."""
        return None

    def report_wait(self, attempt: Attempt, next_number: int, reason: str, delay_ms: int) -> None:
        """Note that an attempt's event runs again later, perhaps through another node."""
        return None

    def prepare(self) -> None:
        """Start what the runner would otherwise start for its first attempt."""
        return None

    async def wait_ready(self) -> None:
        """Wait while another handler's timeout keeps attempts from starting."""
        return None

    def ignores(self, handler: HandlerDefinition, delivery: Delivery) -> bool:
        """Return whether an event does not change the data that a handler's template reads."""
        return False

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        """Start an attempt after all earlier ones. Never calls `on_end` synchronously."""
        return tasks.start(self.execute, attempt, on_end)


def problems_of(
    handlers: Iterable[HandlerDefinition], runners: Mapping[HandlerType, Runner]
) -> dict[str, str]:
    """Return why the runners make handlers wait, by handler name."""
    served = (each for each in handlers if each.type in runners)
    return {each.name: text for each in served if (text := runners[each.type].problem_of(each))}
