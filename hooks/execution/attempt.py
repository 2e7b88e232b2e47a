"""One attempt of a handler at an event: what it is given, and how it ended."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, Protocol

from hooks.configuration.definition import HandlerDefinition
from hooks.delivery import Delivery
from hooks.effects import Effect


class FailureKind(StrEnum):
    """How an attempt failed."""

    ERROR = "error"  # it raised, or said so by its exit code
    TIMEOUT = "timeout"  # it was stopped at its timeout
    CRASH = "crash"  # it took its process down
    FILTER = "filter"  # its condition could not be evaluated


Exchange = tuple[dict[str, Any], bytes | None]
"""What a webhook sent and was answered, as plain values, and the beginning of the answer's body."""


@dataclass(frozen=True, slots=True)
class Succeeded:
    """The attempt returned; its effects are not committed yet."""

    effects: tuple[Effect, ...] = ()
    output: str = ""
    result: str | bytes | None = None  # of a job: JSON, or bytes
    exchange: Exchange | None = None  # of a webhook


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed, by its own doing."""

    kind: FailureKind
    error: str  # for people; bounded by limits.error_bytes_max
    final: bool = False  # trying again cannot mend it
    output: str = ""  # the end of what a command printed, for the history
    pause_ms: int | None = None  # at least so long before the next attempt
    holds_ms: int | None = None  # so long nothing of the handler starts; 0: as its breaker says
    exchange: Exchange | None = None  # of a webhook
    did_not_run: bool = False  # the function returned its work instead of doing it
    never_blocks: bool = False  # no change can make it succeed, so `block` dead-letters it too


@dataclass(frozen=True, slots=True)
class NotYet:
    """The attempt was at a job that is to come again later; it does not count."""

    delay_ms: int
    output: str = ""


Outcome = Succeeded | Failed | NotYet


DRY_RUN_TOKEN: Final = 0  # of an attempt whose effects go nowhere; owners have tokens from 1 on


class Asked(Protocol):
    """Something that may happen."""

    async def wait(self) -> None:
        """Return once it has."""

    def is_set(self) -> bool:
        """Whether it has."""


class Note(Protocol):
    """Takes what an attempt at a job says while it is made."""

    def __call__(self, text: str, percent: int | None = None, /) -> None:
        """More text for the job's log, and how far the job is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """What a runner needs to make one attempt."""

    handler: HandlerDefinition
    deliveries: tuple[Delivery, ...]  # several only where batch_max allows it; of one partition
    number: int  # from 1
    token: int  # fencing token of the partition that the event is in
    cluster_id: str
    coalesced: int = 0  # earlier events of its key that the newest stands for
    asked_to_end: Asked | None = None  # of a job: somebody has cancelled it
    note: Note | None = None  # of a job

    @property
    def is_at_job(self) -> bool:
        """Whether there is a job: it can be put off, and people see how far it is."""
        return self.note is not None

    @property
    def delivery(self) -> Delivery:
        """The event that this attempt is about; of a batch, the newest."""
        return self.deliveries[-1]

    def settings(self) -> dict[str, Any]:
        """What a function of ours is told of its handler."""
        own = self.handler.settings
        return {**(own.for_host() if own else {}), "batch_max": self.handler.batch_max}

    @property
    def timeout_seconds(self) -> float:
        return self.handler.timeout_ms / 1000


Function = Callable[..., object] | Callable[..., Awaitable[object]]


def bounded(text: str, bytes_max: int) -> str:
    """`text` with its end kept, since that is where the reason of a failure stands."""
    encoded = text.encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return "..." + encoded[3 - bytes_max :].decode(errors="ignore")
