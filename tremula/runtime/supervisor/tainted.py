"""The processes in which a sync function was interrupted, until they have exited.

`Stopped` skips `except Exception`, so such a process may hold half a transaction or a broken
connection. It begins no further call, and exits after those that are running. A doomed process
that waits for its jobs is replaced in the same way.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final

import trio

from tremula.runtime.supervisor.call import SupervisedCall
from tremula.runtime.supervisor.child import Child

TAINTED_MAX: Final = 8  # that finish their calls, before a pool stops replacing them
HOOK_WAIT_S_MAX: Final = 30.0  # for such a process to exit: the longest timeout of other hooks
JOB_WAIT_S_MAX: Final = 1.0  # other jobs may take hours, and a run's next step may be no retry


@dataclass(slots=True)
class _Taint:
    noticed_at: float
    subjects: set[Hashable] = field(default_factory=set)  # of the interrupted calls


class TaintedProcesses:
    """Track the tainted processes of one pool."""

    def __init__(self) -> None:
        self.children: dict[Child, _Taint] = {}  # the oldest first

    @property
    def is_full(self) -> bool:
        return sum(each.is_shared for each in self.children) >= TAINTED_MAX

    def add(self, child: Child) -> None:
        self.children[child] = _Taint(trio.current_time())

    def discard(self, child: Child) -> None:
        self.children.pop(child, None)

    def blame(self, child: Child, call: SupervisedCall) -> None:
        self.children[child].subjects.add(call.subject)

    def blamed_on(self, call: SupervisedCall) -> list[Child]:
        """Return those in which the call's job or handler was interrupted."""
        return [child for child, taint in self.children.items() if call.subject in taint.subjects]

    def age_s(self, child: Child) -> float:
        return trio.current_time() - self.children[child].noticed_at

    def delays(self, call: SupervisedCall) -> bool:
        """Return whether a call is a retry that could time out on the locks of its last attempt."""
        if call.job_id is None and call.request.attempt == 1:
            return False
        wait_s = HOOK_WAIT_S_MAX if call.job_id is None else JOB_WAIT_S_MAX
        return any(self.age_s(child) < wait_s for child in self.blamed_on(call))
