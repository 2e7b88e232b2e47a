"""The points at which a feature can change the life of a job during apply."""

from enum import Enum, auto
from typing import Any

from tremula.events.event import Event


class CancelRequest(Enum):
    """The outcome of asking a job to end itself."""

    NEW = auto()
    REPEATED = auto()
    UNSUPPORTED = auto()  # the queue has to cancel it


class JobExtension:
    """The behavior of ordinary jobs. A feature replaces `Apply.jobs` with a subclass."""

    def on_submitted(self, job_id: int, headers: dict[str, str]) -> None:
        """Note a new job that has headers."""

    def for_worker(self, job: Event) -> Event:
        """Return a leased job as its worker gets it. This only reads the state. Hot path."""
        return job

    def published_error(self, job_id: int, error: str) -> str:
        """Return the error for a dead job's event, which all readers of jobs can see."""
        return error

    def on_leased_alone(self, group: str, job_id: int, token: int) -> list[object]:
        """Return more data for the worker of a queue's only running job, which starts at once."""
        return []

    def delay_ms(self, job_id: int, requested_ms: int) -> int | None:
        """Return the delay of a postponed job. None suspends it until it is made ready."""
        return requested_ms

    def resume_step(self, job_id: int, name: str) -> bool:
        """Let a step run that waits in a conflict queue. Return False if it no longer waits."""
        return False

    def on_call_ended(self, outcome: list[Any]) -> None:
        """Note `[id, status, payload, content type]` of a call, for which a job may be waiting."""

    def request_cancel(self, job_id: int) -> CancelRequest:
        """Ask a job to end itself."""
        return CancelRequest.UNSUPPORTED

    def cancel_orphans(self, job_id: int) -> None:
        """Cancel the work that a job has started, and that its cancellation does not reach."""

    def has_begun(self, job_id: int) -> bool:
        """Check whether a job has done work in attempts that did not count."""
        return False

    def keeps_unique_key(self, job_id: int) -> bool:
        """Check whether an ended job holds its unique key beyond its window."""
        return False

    def on_duplicate(self, job_id: int, headers: dict[str, str] | None) -> None:
        """Note a submission with these headers that was dropped, because a job has its key."""

    def details_bytes(self, job_id: int) -> int:
        """Estimate what `on_trimmed` will free."""
        return 0

    def trimmed_headers(self, job_id: int, content_type: str | None) -> dict[str, str] | None:
        """Return what redaction needs to know of a job that is about to lose its payload."""
        return None

    def awaits_result(self, job_id: int) -> bool:
        """Check whether unfinished work may still need the result of a finished job."""
        return False

    def on_trimmed(self, job_id: int) -> None:
        """Delete the details of a finished job."""

    def keeps_slot(self, job_id: int, limit_key: str) -> bool:
        """Check whether a started job counts toward its concurrency key while it is not running."""
        return False

    def may_expire(self, job_id: int) -> bool:
        """Check whether a waiting job can be cancelled without a cleanup."""
        return True

    def on_woken(self, job_id: int) -> None:
        """Note that an operator has made a scheduled job ready."""

    def on_forced_retry(self, job_id: int) -> None:
        """Note that an operator retries a dead job with `force`."""

    def on_ended(self, queue: str, job_ids: list[int], state: int) -> None:
        """Note that jobs have ended. This must not change the counters of any queue. Hot path."""
