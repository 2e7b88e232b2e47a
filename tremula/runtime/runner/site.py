"""What differs between the processes of a worker and those of a node.

Workers and nodes are both supervisors: they run user code in the same kind of child process, a
runner. Each gives its runners a subclass of `Site`, which says how to load the code, and where
clients, logs and spans come from.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tremula.events.event import Event
from tremula.runtime.api.context import Clients, HookContext, JobChannel, Log
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.program import Handler
from tremula.runtime.runner.protocol import FRAME_BYTES_MAX, AttemptRequest

if TYPE_CHECKING:
    from tremula.runtime.tasks.span_relay import Relay
    from tremula.runtime.tasks.tracing import Span


class Site(ABC):
    """The kind of supervisor that a runner serves."""

    modules: Sequence[str] = ()  # whose packages are the user's code, even if they are installed
    details: object = None  # what the supervisor learns about the code, besides its handlers
    adopts_orphans = True  # unless the supervisor does
    fails_late_jobs = False  # async ones that return after their timeout; nodes accept them
    outcome_bytes_max = FRAME_BYTES_MAX // 2
    callback_s_max: float | None = None
    """With a limit, a failed start-up callback holds the handlers, and is retried."""
    callback_retry_s = 0.0

    @abstractmethod
    def load(self) -> Sequence[Handler]:
        """Import the code. Raises WorkerError."""

    @abstractmethod
    def clients(self, queue: str | None) -> Clients | None: ...

    def follow(self, move: Sequence[Any]) -> None:
        """Let the hooks' clients leave a node that their worker has left."""
        return None

    @abstractmethod
    def finish(self, context: HookContext, outcome: Outcome) -> Outcome:
        """Return the outcome to report."""

    def log(self, request: AttemptRequest, event: Event, channel: JobChannel) -> Log | None:
        """Return an attempt's logger, or None to send its lines to the supervisor."""
        return None

    def start_span(self, request: AttemptRequest, event: Event, relay: Relay | None) -> Span | None:
        return None

    async def start_runs(self, handlers: Sequence[Handler], channel: int) -> None:
        """Run the `on=` starters of the workflows, until the descriptor is readable."""
        return None

    def close(self) -> None:
        return None
