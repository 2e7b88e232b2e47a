"""A journal entry as a worker sees it, and the stored names that workers and nodes share.

An entry is open in the first two states, and has its outcome in the others:

    READY       a worker must act: run a step again, or register a wait again
    WAITING     the cluster will act: at a time, on a message, or when children or a call end
    COMPLETED   the call returns the stored result
    FAILED      the call raises the stored error, or was interrupted; a retry may reopen it
    TIMED_OUT   nothing arrived for a wait in time
    CANCELLED   the call raises the cancellation of the run
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from hashlib import sha256
from typing import Any, Final

WAITING: Final = "waiting"
READY: Final = "ready"
COMPLETED: Final = "completed"
FAILED: Final = "failed"
TIMED_OUT: Final = "timed_out"
CANCELLED: Final = "cancelled"

WITHDRAWN: Final = "withdrawn"  # the status of a call to a hook whose entry has stopped waiting
ABANDONED_ERROR: Final = "CallFailed: withdrawn, because another branch of its gather has raised"
RESTART_ENTRY: Final = "#restart"
TIMER_PREFIX: Final = "#timer "  # of a sleep that stands for a timer of asyncio or trio
GENERATED_ID_PREFIX: Final = "run-"
INTERRUPTED_ERROR: Final = "Interrupted: the task that awaited it was cancelled"
"""The stored mark of an interrupted entry. Do not reword it."""


@dataclass(slots=True)
class ReplayEntry:
    """The fields of a `JournalEntry` that a replay needs."""

    name: str
    kind: str
    number: int
    state: str
    attempts: int = 0
    started_ms: int = 0
    ended_ms: int | None = None
    result: str | None = None
    error: str | None = None
    sources: Sequence[Sequence[Any]] = ()
    source: int | None = None
    event: Sequence[Any] | None = None
    revision: int | None = None
    children: Mapping[str, int] | None = None
    call: Mapping[str, Any] | None = None
    fingerprint: int | None = None
    is_in_branch: bool = False
    position: int | None = None
    interrupted_after_ms: int | None = None
    warning: str | None = None
    is_cleanup: bool = False
    is_after_exception: bool = False
    swallowed_at: int | None = None

    @classmethod
    def from_wire(cls, row: Mapping[str, Any]) -> ReplayEntry:
        return cls(**{name: row[name] for name in _FIELDS if name in row})

    @property
    def has_ended(self) -> bool:
        return self.state not in (WAITING, READY)

    @property
    def is_interrupted(self) -> bool:
        return self.state == FAILED and self.error == INTERRUPTED_ERROR

    @property
    def is_abandoned(self) -> bool:
        """Whether it is a call to a hook that has failed because of another branch."""
        return self.state == FAILED and self.error == ABANDONED_ERROR


_FIELDS: Final = [each.name for each in fields(ReplayEntry)]


def run_id_of(name: str, job_id: int, unique_key: str | None) -> str:
    """Return the id that a run was started with, or else the one that its job's id gives it."""
    if unique_key is None:
        return f"{GENERATED_ID_PREFIX}{job_id}"
    return unique_key.removeprefix(f"{name}/")


def map_key(run_job_id: int, name: str) -> str:
    """Return the concurrency key of the children of one `run.map`."""
    return f"{run_job_id}/{short_digest(name)}"


def short_digest(text: str) -> str:
    return sha256(str(text).encode()).hexdigest()[:8]
