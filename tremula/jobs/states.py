"""The states and priorities of a job. docs/reference/jobs.md lists all transitions.

SCHEDULED   waits for its start time, a backoff, the end of a snooze, or its turn after a conflict
READY       waits for a worker
HELD        is due, but waits for another job of its key, or for its rate
RUNNING     is leased to a worker
COMPLETED   has succeeded
DEAD        has failed its last attempt; a retry makes it ready again
CANCELLED   by a caller, its expiry or its deadline
"""

from typing import Final

SCHEDULED: Final = 0
READY: Final = 1
HELD: Final = 2
RUNNING: Final = 3
COMPLETED: Final = 4
DEAD: Final = 5
CANCELLED: Final = 6

NAMES: Final = ("scheduled", "ready", "held", "running", "completed", "dead", "cancelled")

RESTART_NOTE: Final = "this start was interrupted, and uses no attempt"
MAX_ATTEMPTS_HEADER: Final = "job-max_attempts"
SUSPECT_HEADER: Final = "job-suspect"
"""A node adds this to a leased job that has lost a worker, and is dead if it loses another."""
REVIVED_HEADER: Final = "job-revived"
"""A node adds this to the first attempt of a debounced job that was dead."""
STUCK_NOTE: Final = "still running in a call that cannot be interrupted"
"""A threaded worker writes this to a job's log, where `cluster doctor` finds it."""
NO_FUNCTION_NOTE: Final = "a worker has no function for"
NO_TASK_NOTE: Final = "waiting for a worker that has this task"
NO_FUNCTION_NOTES: Final = (NO_FUNCTION_NOTE, NO_TASK_NOTE)
"""Likewise, when a worker postpones a job because of its name. Workers send these words."""
DROPPED_RESULT_NOTE: Final = "the result is not kept: "
"""A worker writes this and the reason to a job's log, where `job.wait` finds it."""

PRIORITIES: Final = ("critical", "high", "normal", "low")
"""The names of the priorities 2, 1, 0 and -1."""
_NORMAL_RANK: Final = PRIORITIES.index("normal")


def rank_of(priority: str | int) -> int:
    """Return the stored form of a priority. The lowest rank runs first."""
    return PRIORITIES.index(priority) if isinstance(priority, str) else _NORMAL_RANK - priority


def priority_of(rank: int) -> str | int:
    """Return the priority of a rank: its name if it has one, or else its number."""
    return PRIORITIES[rank] if 0 <= rank < len(PRIORITIES) else _NORMAL_RANK - rank


def dropped_result_note(log: str) -> str | None:
    """Return the end of a job's log that says why it has no result, if there is one."""
    _, note, reason = log.rpartition(DROPPED_RESULT_NOTE)
    return note + reason.rstrip() if note else None
