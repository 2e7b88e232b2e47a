"""Count the changes for which a node's tasks would otherwise have to poll."""

from dataclasses import dataclass


@dataclass(slots=True)
class Wakeups:
    """After an entry, a task compares its counter with the value that it has last seen.

    This is not state. A rollback or a snapshot can change a counter needlessly, or fail to, so the
    task reads the state to learn what has happened, and still polls now and then.
    """

    ready_jobs: int = 0  # that have waited
    cancelled_jobs: int = 0  # cancellations of running jobs
    leader_work: int = 0  # tasks of the leader that are due now, and that a client waits for
