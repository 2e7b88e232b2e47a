"""The values and exceptions that workflow functions see."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self, TypedDict, cast

from tremula.effects import WithEffects as WithEffects
from tremula.events import publisher
from tremula.events.event import Event
from tremula.runtime.api.async_store import AsyncStore
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.api.store import Store
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.calls.output import Output
from tremula.values import typed_json
from tremula.values.error_types import error_type_of
from tremula.values.typed_json.shapes import without_python_names
from tremula.values.units import Duration

LookAhead = Callable[[set[str]], Awaitable[bool | None]]
"""Checks whether the code makes one of these calls; see dry_run.py."""


class Workflow[Input, Result](Protocol):
    """A function with `@workflow`, and the types of its input and its result."""

    __name__: str

    def __call__(self, job: Any, /) -> Any:
        """Run one attempt. Only workers call this."""

    def __tremula_workflow_types__(self, input: Input, /) -> Result:
        """This exists only for type checkers."""


class StepOptions(TypedDict, total=False):
    """The options of a step."""

    max_attempts: int
    """The number of attempts, by default 3."""
    backoff: Iterable[Duration]
    """The delays between attempts, of which the last repeats. The default is 1 s, 10 s, 1 min."""
    timeout: Duration | None
    """The time limit of one attempt."""
    cancellable: bool
    """False leaves a cancellation of the run to the next call."""
    harmless: bool
    """True declares that it undoes nothing, so the run may continue after it ran as cleanup."""
    raises: type[Exception] | tuple[type[Exception], ...]
    """Exceptions that end the step immediately. `run.step` raises them in place of `StepFailed`."""


class WaitOptions(TypedDict, total=False):
    """The options of a wait."""

    name: str
    """Its name in the journal. The default is derived from what the run waits for."""
    timeout: Duration | None
    """After this time the wait returns None."""
    look_back: bool
    """False ignores the events from before the wait."""


class RunCallOptions(TypedDict, total=False):
    """The options of `Run.call`."""

    key: str | None
    """The calls and events of one key are handled in order."""
    topic: str | None
    """Required unless the function or the handler has exactly one."""
    timeout: Duration | None
    """After this time the call raises `CallExpired`. The default is the maximum, 7 days."""
    cancellable: bool
    """False leaves a cancellation of the run, or of the task, to the next call."""
    harmless: bool
    """True declares that it undoes nothing, so the run may continue after it ran as cleanup."""
    content_type: str | None
    """The media type of the payload."""
    headers: dict[str, str] | None
    """Metadata for the hook."""


class StepFailed(Exception):
    """A step, wait, call or child has failed permanently. If it is not caught, the run is dead."""

    def __init__(self, step: str, error: str) -> None:
        super().__init__(step, error)
        self.step = step
        """The name of the call."""
        self.error = error
        """The stored message."""
        self.error_type: str | None = error_type_of(error)
        """The class name of the exception, such as "ValueError", also from inside a child."""

    def __str__(self) -> str:
        return f'step "{self.step}" failed: {self.error}'


class RunCancelled(BaseException):
    """The run was cancelled. Clean up with further steps, and let it propagate."""


class Suspended(BaseException):
    """Unwinds a function that will be called again. No step runs while it propagates."""


@dataclass(frozen=True, slots=True)
class On:
    """Something that `Run.first` can wait for."""

    kind: str  # "event" or "signal"
    name: str  # the pattern of topics, or the name of the signal
    of_key: str | None = None  # the key that the event must have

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

    source: On  # the alternative that ended the wait
    topic: str  # the event's topic, or the name of the signal
    key: str | None  # the event's key
    event: Event  # the whole event

    def content(self, kind: Any = Any) -> Any:
        """Return the data as `HookContext.content` does, converted to a type if one is given."""
        if self.event.is_erased:
            raise GiveUp(f"event {self.event.revision}, which this run needs, was erased")
        return without_python_names(typed_json.decode, publisher.content(self.event), kind)


class _StepFields(NamedTuple):
    name: str  # the step's name in the journal
    attempt: int  # the number of this attempt, from 1
    idempotency_key: str  # the same for all attempts, for deduplication in other systems


class Step(_StepFields):
    """The attempt of a step that is running: its `name`, `attempt` and `idempotency_key`."""

    _should_stop: Callable[[], bool]  # not a field, because programs unpack the three fields
    _open_store: Callable[[], Store] | None
    _may_have_run: bool
    _open_output: Callable[[], Output] | None

    def __new__(
        cls,
        name: str,
        attempt: int,
        idempotency_key: str,
        should_stop: Callable[[], bool] = bool,
        open_store: Callable[[], Store] | None = None,
        may_have_run: bool = False,
        open_output: Callable[[], Output] | None = None,
    ) -> Self:
        step = super().__new__(cls, name, attempt, idempotency_key)
        step._should_stop = should_stop
        step._open_store = open_store
        step._may_have_run = may_have_run
        step._open_output = open_output
        return step

    @property
    def may_have_run(self) -> bool:
        """Whether the step may have been started before. `attempt` counts no crash or conflict."""
        return self._may_have_run

    @property
    def store(self) -> Store:
        """Reads and writes keys in a transaction, which commits with the step's result."""
        if self._open_store is None:
            raise RuntimeError("only a step that run.step has started has a store")
        return self._open_store()

    @property
    def async_store(self) -> AsyncStore:
        """`store`, with the types that it has in an async step."""
        return cast(AsyncStore, self.store)

    @property
    def output(self) -> Output:
        """Takes text and values for the run's followers, who keep them if this start commits."""
        if self._open_output is None:
            raise RuntimeError("only a step that run.step has started has output")
        return self._open_output()

    @property
    def cancelled(self) -> bool:
        """Whether to stop, because the run or the step's task was cancelled, or it timed out."""
        return self._should_stop()


def current_step() -> Step:
    """Return the step that has called this function."""
    step: Step | None = CURRENT_STEP.get()
    if step is None:
        raise RuntimeError("current_step() works only inside a function that run.step calls")
    return step
