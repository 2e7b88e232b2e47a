"""The states of a job and the transitions between them, which are the source of the table in the
docs."""

from typing import Final, NamedTuple

SCHEDULED: Final = 0
READY: Final = 1
HELD: Final = 2
RUNNING: Final = 3
COMPLETED: Final = 4
DEAD: Final = 5
CANCELLED: Final = 6

NAMES: Final = ("scheduled", "ready", "held", "running", "completed", "dead", "cancelled")
ENDED: Final = (COMPLETED, DEAD, CANCELLED)

PRIORITIES: Final = ("critical", "high", "normal", "low")
"""The names of the priorities 2, 1, 0 and -1."""
_NORMAL_RANK: Final = PRIORITIES.index("normal")


def rank_of(priority: str | int) -> int:
    """Return the stored form of a priority. The lowest rank runs first."""
    return PRIORITIES.index(priority) if isinstance(priority, str) else _NORMAL_RANK - priority


def priority_of(rank: int) -> str | int:
    """Return the priority of a rank: its name if it has one, or else its number."""
    return PRIORITIES[rank] if 0 <= rank < len(PRIORITIES) else _NORMAL_RANK - rank


class Transition(NamedTuple):
    """A change of a job's state, and its cause."""

    before: int | None  # None for a new job
    after: int
    reason: str


TRANSITIONS: Final = (
    Transition(None, READY, "submitted"),
    Transition(None, SCHEDULED, "submitted with a delay"),
    Transition(SCHEDULED, READY, "its start time is reached"),
    Transition(READY, HELD, "another job with its key is ahead"),
    Transition(HELD, READY, "its key is free"),
    Transition(READY, RUNNING, "a worker claims it"),
    Transition(RUNNING, COMPLETED, "the worker completes it"),
    Transition(RUNNING, SCHEDULED, "it fails or is snoozed, and runs again later"),
    Transition(RUNNING, READY, "the worker returns it, or it is retried immediately"),
    Transition(RUNNING, DEAD, "its last attempt fails"),
    Transition(RUNNING, CANCELLED, "a caller cancels it"),
    Transition(SCHEDULED, CANCELLED, "a caller cancels it"),
    Transition(READY, CANCELLED, "a caller cancels it"),
    Transition(HELD, CANCELLED, "a caller cancels it"),
    Transition(DEAD, READY, "it is retried or redriven"),
    Transition(SCHEDULED, SCHEDULED, "it is rescheduled"),
    Transition(READY, SCHEDULED, "it is rescheduled"),
    Transition(HELD, SCHEDULED, "it is rescheduled"),
)
