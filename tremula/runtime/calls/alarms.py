"""Cancel an alarm that a job leaves set in a process that also runs other code.

The timer does not show who has set it, and the program's own alarm must stay.
"""

import signal
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.logs import CURRENT, log

_owner: HookContext | None = None


@cache
def watch_alarms() -> None:
    """Start to record which job sets the alarm."""
    if hasattr(signal, "setitimer"):
        signal.alarm = _watched(signal.alarm)
        signal.setitimer = _watched(signal.setitimer)


def cancel_alarm(job: JobContext) -> None:
    """Call this when the job's function has ended. Hot path."""
    if _owner is job and signal.alarm(0):
        log.warning("cancelled an alarm that was left set", extra={"job_id": job.id})


def _watched(set_timer: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(set_timer)
    def set_and_record(*args: Any) -> Any:
        global _owner
        is_programs = _owner is None and signal.getitimer(signal.ITIMER_REAL)[0] > 0
        previous = set_timer(*args)
        left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
        # A job may extend the program's watchdog, or start a profiler.
        _owner = CURRENT.get() if left_s and not (is_programs or interval_s) else None
        return previous

    return set_and_record
