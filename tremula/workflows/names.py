"""Give each call of a workflow function the name of its journal entry."""

import sys
from typing import Final

from tremula.limits.events import NAME_BYTES_MAX
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.tasks.callables import errors_in
from tremula.workflows.attempt import RunAttempt
from tremula.workflows.types import RunCancelled

_COUNT_BYTES: Final = 8  # of a name, reserved for "#2"


class CallNames:
    """Counts the uses of each name."""

    def __init__(self, attempt: RunAttempt) -> None:
        self._attempt = attempt
        self._counts: dict[str, int] = {}
        self._tasks: dict[str, object] = {}

    def validate(self, name: str) -> None:
        """Raise unless the function may make a call with this name now."""
        attempt = self._attempt
        if attempt.has_restarted:
            attempt.warn(f'"{name}" does not run after run.restart: restart after its try block')
        attempt.check()
        for error in errors_in(sys.exception()):
            if not isinstance(error, (Exception, RunCancelled, *attempt.runtime.cancelled_errors)):
                raise error  # the worker is stopping, which a `finally` must not take for the end
        if CURRENT_STEP.get() is not None:
            raise GiveUp("a step cannot use the run: move the call to the workflow function")
        size_max = NAME_BYTES_MAX - _COUNT_BYTES
        if not (isinstance(name, str) and 0 < len(name.encode()) <= size_max and "#" not in name):
            raise attempt.give_up(f'expected a name of 1 to {size_max} bytes, no "#": {name!r}')

    def assign(self, name: str) -> str:
        """Return the name with its count. Calls count when they are made, not when awaited."""
        self.validate(name)
        task = self._attempt.runtime.current_task()
        if self._tasks.setdefault(name, task) is not task:  # a replay could count in another order
            raise self._attempt.give_up(f'two tasks use the name "{name}": give each its own names')
        count = self._counts.get(name, 0) + 1
        self._counts[name] = count
        return name if count == 1 else f"{name}#{count}"
