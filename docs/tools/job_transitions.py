"""The transitions between job states. The manual lists them, and the model test checks them."""

from typing import Final, NamedTuple

from tremula.jobs.states import CANCELLED, COMPLETED, DEAD, HELD, READY, RUNNING, SCHEDULED


class Transition(NamedTuple):
    """A change of a job's state, and its cause."""

    before: int | None  # None for a new job
    after: int
    reason: str


TRANSITIONS: Final = (
    Transition(None, READY, "submitted"),
    Transition(None, SCHEDULED, "submitted with a delay"),
    Transition(None, HELD, "submitted beyond its rate"),
    Transition(SCHEDULED, HELD, "it is due, but beyond its rate"),
    Transition(SCHEDULED, READY, "its start time is reached, or its turn after a conflict"),
    Transition(READY, HELD, "another job with its key is ahead, or it is beyond its rate"),
    Transition(HELD, READY, "its key is free, or its rate allows it"),
    Transition(READY, RUNNING, "a worker claims it"),
    Transition(RUNNING, COMPLETED, "the worker completes it"),
    Transition(RUNNING, SCHEDULED, "it fails, conflicts or is snoozed, and runs again later"),
    Transition(RUNNING, READY, "the worker returns it, or it is retried immediately"),
    Transition(RUNNING, DEAD, "its last attempt fails"),
    Transition(RUNNING, CANCELLED, "a caller cancels it, or its deadline passes"),
    Transition(SCHEDULED, CANCELLED, "a caller cancels it, or its expiry or deadline passes"),
    Transition(READY, CANCELLED, "a caller cancels it, or its expiry or deadline passes"),
    Transition(HELD, CANCELLED, "a caller cancels it, or its expiry or deadline passes"),
    Transition(DEAD, READY, "it is retried or redriven"),
    Transition(SCHEDULED, SCHEDULED, "it is rescheduled"),
    Transition(READY, SCHEDULED, "it is rescheduled"),
    Transition(HELD, SCHEDULED, "it is rescheduled"),
)
