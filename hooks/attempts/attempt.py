"""The input and the outcome of one attempt to handle an event."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol

from hooks.configuration.definition import HandlerDefinition
from tremula.effects import Effect
from tremula.runtime.api.delivery import Delivery, Exchange


class FailureKind(StrEnum):
    """How an attempt failed."""

    ERROR = "error"  # it raised an exception or exited with an error code
    TIMEOUT = "timeout"  # it exceeded its timeout
    CRASH = "crash"  # it crashed its process
    FILTER = "filter"  # its filter could not be evaluated


@dataclass(frozen=True, slots=True)
class Succeeded:
    """The handler returned. Its effects are not committed yet."""

    effects: tuple[Effect, ...] = ()
    output: str = ""
    result: str | bytes | None = None  # jobs only: JSON or bytes
    exchange: Exchange | None = None  # webhooks only


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed through its own fault."""

    kind: FailureKind
    error: str  # human-readable; limited to limits.error_bytes_max
    final: bool = False  # a retry cannot succeed
    output: str = ""  # the tail of a command's output, for the history
    retry_after_ms: int | None = None  # the minimum delay before the next attempt
    hold_handler_ms: int | None = None  # pause the whole handler this long; 0 means breaker_open_ms
    exchange: Exchange | None = None  # webhooks only
    did_not_run: bool = False  # the function returned its work instead of doing it
    quoted: str = ""  # the part of `error` that is a command's stderr or a receiver's response
    retry_in_ms: int | None = None  # replaces the backoff
    never_blocks: bool = False  # no change can make it succeed, so `block` dead-letters it too


@dataclass(frozen=True, slots=True)
class Postponed:
    """The handler postponed its job. The attempt does not count."""

    delay_ms: int
    output: str = ""


Outcome = Succeeded | Failed | Postponed


class CancelSignal(Protocol):
    """A signal that can be checked or awaited, like `trio.Event`."""

    async def wait(self) -> None:
        """Wait until the signal is set."""

    def is_set(self) -> bool:
        """Return whether the signal is set."""


class JobOutput(Protocol):
    """Receives the log output and progress of a running job."""

    def __call__(self, text: str, percent: int | None = None, /) -> None:
        """Append `text` to the job's log and report its progress."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """The input that a runner needs for one attempt."""

    handler: HandlerDefinition
    deliveries: tuple[Delivery, ...]  # from one partition; several only if batch_max allows it
    number: int  # starts at 1
    token: int  # the fencing token of the event's partition
    cluster_id: str
    coalesced: int = 0  # how many earlier events of the same key the newest one replaced
    traceparent: str | None = None  # the trace context for the work that the attempt causes
    cancel_signal: CancelSignal | None = None  # jobs only: set when the job is cancelled
    job_output: JobOutput | None = None  # jobs only

    @property
    def is_job(self) -> bool:
        """Whether the attempt runs a job, which can be postponed and can report progress."""
        return self.job_output is not None

    @property
    def delivery(self) -> Delivery:
        """The attempt's event, or the newest event of its batch."""
        return self.deliveries[-1]

    def settings(self) -> dict[str, Any]:
        """Return the handler's settings as they are passed to a built-in handler function."""
        own = self.handler.settings
        return {**(own.for_host() if own else {}), "batch_max": self.handler.batch_max}

    @property
    def timeout_seconds(self) -> float:
        return self.handler.timeout_ms / 1000
