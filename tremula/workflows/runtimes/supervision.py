"""The interface between a run and its worker for supervising the threads of sync steps."""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from tremula.runtime.api.context import JobChannel


@runtime_checkable
class SupervisedChannel(JobChannel, Protocol):
    """The channel of a job whose worker can outlast its function."""

    was_interrupted: bool

    @property
    def is_process_tainted(self) -> bool:
        """Whether this process is being replaced, because any job's sync code was interrupted."""

    def note_interruption(self) -> None:
        """Report that `Stopped` is about to be raised in the job's sync code."""

    def report_stuck(self, is_running: Callable[[], bool]) -> None:
        """Make the worker settle the job only once a thread, or its process, has ended."""
