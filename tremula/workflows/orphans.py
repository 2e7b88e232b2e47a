"""The calls that an asyncio workflow is not waiting for, and what they mean for new calls.

An orphan was left behind by a failed `gather`, or by the end of the function. It must not act after
the compensation, so its branch is cancelled first.
"""

from tremula.runtime.tasks.callables import errors_in
from tremula.workflows.calls import JournaledCall
from tremula.workflows.open_calls import CallStage, OpenCalls
from tremula.workflows.runtimes.base import LoopRuntime, TaskRole


class Orphans:
    """The orphans and the calls of background tasks, at one decision of the scheduler."""

    def __init__(
        self, calls: OpenCalls, roles: dict[JournaledCall, TaskRole], runtime: LoopRuntime
    ) -> None:
        self._calls = calls
        self._background = {call for call, role in roles.items() if role is TaskRole.BACKGROUND}
        self._branches = {
            call: runtime.branch_of(call.task)
            for call, role in roles.items()
            if role is TaskRole.ORPHAN
        }

    def cancellable(self, *, is_overdue: bool) -> list[JournaledCall]:
        """Return the orphans whose branch has no cleanup and no running step to finish."""
        branches = self._branches.items()
        busy = {branch.task for call, branch in branches if self._may_finish(call, is_overdue)}
        return [call for call, branch in branches if branch.task not in busy]

    def _may_finish(self, orphan: JournaledCall, is_overdue: bool) -> bool:
        if orphan.is_cleanup:
            return True
        if orphan not in self._calls[CallStage.BUSY]:
            return False
        return not is_overdue or orphan.running is None or orphan.running.should_stop

    def startable(self) -> list[JournaledCall]:
        """Return the new calls that no work of an abandoned branch could follow."""
        new = self._calls[CallStage.NEW]
        if self._branches:
            return [call for call in new if self._is_innermost_cleanup(call)]
        if any(call.running is not None for call in self._background):
            return [call for call in new if call in self._background or not call.is_cleanup]
        return list(new)

    def _is_innermost_cleanup(self, call: JournaledCall) -> bool:
        """Check whether a call cleans up in an orphan that has no orphans of its own."""
        if not call.is_cleanup or call not in self._branches:
            return False
        handled = list(errors_in(call.handled_error))
        own = self._branches[call].error
        others = (each.error for each in self._branches.values() if each.error is not own)
        return not any(error in handled for other in others for error in errors_in(other))
