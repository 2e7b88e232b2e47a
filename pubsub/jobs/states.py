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


class Transition(NamedTuple):
    """A change of a job's state, and its cause."""

    before: int | None  # None for a new job
    after: int
    reason: str


TRANSITIONS: Final = (
    Transition(None, READY, "submitted"),
    Transition(None, SCHEDULED, "submitted for later"),
    Transition(SCHEDULED, READY, "its time has come"),
    Transition(READY, HELD, "another job of its key is in the way"),
    Transition(HELD, READY, "its key is free"),
    Transition(READY, RUNNING, "a worker took it"),
    Transition(RUNNING, COMPLETED, "the worker is done"),
    Transition(RUNNING, SCHEDULED, "it failed or was put off, and is tried again later"),
    Transition(RUNNING, READY, "the worker gave it back, or it is tried again at once"),
    Transition(RUNNING, DEAD, "it failed for the last time"),
    Transition(RUNNING, CANCELLED, "somebody asked for that"),
    Transition(SCHEDULED, CANCELLED, "somebody asked for that"),
    Transition(READY, CANCELLED, "somebody asked for that"),
    Transition(HELD, CANCELLED, "somebody asked for that"),
    Transition(DEAD, READY, "it was given back to its queue"),
    Transition(SCHEDULED, SCHEDULED, "its time was changed"),
    Transition(READY, SCHEDULED, "its time was changed"),
    Transition(HELD, SCHEDULED, "its time was changed"),
)
