"""Cancel an alarm that a job leaves set in a process that also runs other code.

The timer does not show who has set it, and the program's own alarm must stay.
"""

import logging
import signal
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from tremula.runtime.tasks.causes import CURRENT

_owner: object = None  # the `usage` of the attempt that has set the alarm


@cache
def watch_alarms() -> None:
    """Start to record which job sets the alarm."""
    if hasattr(signal, "setitimer"):
        signal.alarm = _watched(signal.alarm)
        signal.setitimer = _watched(signal.setitimer)


def cancel_alarm(usage: object, job_id: int) -> None:
    """Call this when the job's function has ended. Hot path."""
    if _owner is usage and signal.alarm(0):
        logging.getLogger("tremula.jobs").warning(
            "cancelled an alarm that was left set", extra={"job_id": job_id}
        )


def _watched(set_timer: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(set_timer)
    def set_and_record(*args: Any) -> Any:
        global _owner
        is_programs = _owner is None and signal.getitimer(signal.ITIMER_REAL)[0] > 0
        previous = set_timer(*args)
        left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
        # A job may extend the program's watchdog, or start a profiler.
        usage = getattr(CURRENT.get(), "usage", None)
        _owner = usage if left_s and not (is_programs or interval_s) else None
        return previous

    return set_and_record
