"""The three ways in which an attempt of a job can end."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from tremula.effects import Effect
from tremula.events.event import Event
from tremula.jobs.backoff import Backoff
from tremula.jobs.definition import Policy

POLICY_PREFIX: Final = "job-"
"""The prefix of headers that pass submission options to the worker."""


@dataclass(frozen=True, slots=True)
class Completed:
    """The job is done."""

    result: str | bytes | None = None  # JSON or bytes
    effects: Sequence[Effect] = ()


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt has failed, and counts."""

    error: str
    is_final: bool = False
    retry_in_ms: int | None = None  # instead of the job's backoff
    cause: BaseException | None = None
    is_logged: bool = False  # the worker's log has the cause already

    def under(self, policy: Policy, job: Event, attempt: int) -> Failed:
        """Apply the function's retry policy, except where the job has its own."""
        failed = self
        headers = job.headers
        is_exhausted = policy.max_attempts is not None and attempt >= policy.max_attempts
        if is_exhausted and POLICY_PREFIX + "max_attempts" not in headers:
            failed = replace(failed, is_final=True)
        has_backoff = any(name.startswith(POLICY_PREFIX + "backoff") for name in headers)
        if policy.backoff is not None and self.retry_in_ms is None and not has_backoff:
            delay_ms = Backoff(*policy.backoff).delay_ms(job.revision, attempt)
            failed = replace(failed, retry_in_ms=delay_ms)
        return failed


@dataclass(frozen=True, slots=True)
class Postponed:
    """The job runs again later. The attempt does not count."""

    delay_ms: int = 0


Outcome = Completed | Failed | Postponed
DONE: Final = Completed()  # the most frequent outcome, which has a faster path
