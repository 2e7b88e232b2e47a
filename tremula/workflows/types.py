"""The values and exceptions that workflow functions see."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from tremula.effects import Effect
from tremula.events import publisher
from tremula.events.event import Event
from tremula.handlers.exceptions import GiveUp
from tremula.values import typed_json

T = TypeVar("T")


class StepFailed(Exception):
    """A step, a wait or a child has failed for good. If it is not caught, the run is dead."""

    def __init__(self, step: str, error: str) -> None:
        super().__init__(step, error)
        self.step = step
        self.error = error  # starts with the class name of the step's exception

    def __str__(self) -> str:
        return f'step "{self.step}" failed: {self.error}'


class RunCancelled(BaseException):
    """The run was cancelled. Clean up with further steps, and let it propagate."""


class Suspended(BaseException):
    """Unwinds a function that will be called again. No step runs while it propagates."""


@dataclass(frozen=True)
class WithEffects(Generic[T]):
    """The result of a step or a workflow, and effects that commit with it."""

    result: T
    effects: Iterable[Effect]


@dataclass(frozen=True, slots=True)
class On:
    """Something that `Run.first` can wait for."""

    kind: str
    name: str
    of_key: str | None = None

    @classmethod
    def event(cls, pattern: str, *, key: str | None = None) -> On:
        """An event whose topic matches the pattern, and that has the key if one is given."""
        return cls("event", pattern, key)

    @classmethod
    def key(cls, key: str) -> On:
        """A write, a deletion or the expiry of a key."""
        return cls("event", "hooks.kv.*", key)

    @classmethod
    def signal(cls, name: str) -> On:
        """A signal to this run."""
        return cls("signal", name)


class Message(NamedTuple):
    """The event, key change or signal that ended a wait."""

    source: On
    topic: str  # or the name of the signal
    key: str | None
    event: Event

    def content(self, kind: Any = Any) -> Any:
        """Return the data as `HookContext.content` does, converted to a type if one is given."""
        if self.event.is_erased:
            raise GiveUp(f"event {self.event.revision}, which this run needs, was erased")
        return typed_json.decode(publisher.content(self.event), kind)


class Step(NamedTuple):
    """The attempt of a step that is running."""

    name: str
    attempt: int  # from 1
    idempotency_key: str  # the same for all attempts, for deduplication in other systems


CURRENT_STEP: Final[ContextVar[Step | None]] = ContextVar("step", default=None)


def current_step() -> Step:
    """Return the step that has called this function."""
    if (step := CURRENT_STEP.get()) is None:
        raise RuntimeError("current_step() works only inside a function that run.step calls")
    return step
