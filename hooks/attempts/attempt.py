"""The input of one attempt to handle an event.

The hook service builds an `Attempt` and passes it to the *runner* of the handler's type, which
calls a function or starts a command. For a quick handler, an attempt may carry a *series* of
further events. The runner handles them one after another, which saves a round trip for each.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from hooks.configuration.definition import HandlerDefinition
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.earlier import NOTHING_EARLIER, Earlier
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.tasks.cancel_signal import CancelSignal


class JobOutput(Protocol):
    """Receives the log output and progress of a running job."""

    def __call__(self, text: str, percent: int | None = None, /) -> None:
        """Append `text` to the job's log and report its progress."""


Follower = tuple[Delivery, int, bool, int]
"""One later event of a series: its delivery, its fencing token, whether its key has occurred
earlier in the series, and the revision of the event that it follows (`Earlier.follows`). The runner
must report the earlier attempts before it starts an event whose key has occurred before."""


class AttemptSeries(Protocol):
    """Further events that a runner handles after an attempt, each once the one before succeeded.

    The outcome that the runner finally reports is that of the *current* attempt. The later events
    have not started. Only a runner that sets `took_us` in its successes gets a series.
    """

    @property
    def following(self) -> Sequence[Follower]:
        """The events after the current one."""

    def advance(self, outcomes: Sequence[Outcome | None]) -> None:
        """Report attempts from the current one on. The one after them has started."""

    def cut(self) -> Attempt:
        """End the series, and return the current attempt.

        The following events go back to the service. A runner calls this after SERIES_MS_MAX at the
        latest.
        """


@dataclass(slots=True, kw_only=True)  # a frozen one takes three times as long to build
class Attempt:
    """The input that a runner needs for one attempt."""

    handler: HandlerDefinition
    deliveries: tuple[Delivery, ...]  # from one partition; several only if batch_max allows it
    number: int  # starts at 1
    token: int  # the fencing token of the event's partition
    cluster_id: str
    coalesced: int = 0  # how many earlier events of the same key the newest one replaced
    traceparent: str | None = None  # the trace context for the work that the attempt causes
    earlier: Earlier = NOTHING_EARLIER  # what it needs to see the effects of earlier attempts
    series: AttemptSeries | None = None
    is_leased: bool = True  # after a stop, another node may run it
    is_suspect: bool = False  # its event may have crashed a worker, so it must run alone
    cancel_signal: CancelSignal | None = None  # jobs only: set when the job is cancelled
    job_output: JobOutput | None = None  # jobs only
    safe_until: Callable[[], float] | None = None  # jobs only: when its code must have ended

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
