"""The first argument of a workflow function."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial, wraps
from hashlib import sha256
from typing import Any, Concatenate, NoReturn, ParamSpec, TypedDict, TypeVar, Unpack, cast, overload

from tremula.effects import Effect, as_list
from tremula.handlers.exceptions import GiveUp, Snooze
from tremula.jobs.options import JobOptions
from tremula.limits.workflows import RESTART_SOURCES_MAX
from tremula.values.units import in_ms
from tremula.workflows import steps, waits
from tremula.workflows.journal import Journal
from tremula.workflows.runtimes import finish
from tremula.workflows.starting import Target, result_type, start_workflow
from tremula.workflows.steps import StepOptions
from tremula.workflows.types import Message, On, WithEffects

F = TypeVar("F", bound=Callable[..., Any])
P = ParamSpec("P")
T = TypeVar("T")
Pending = Coroutine[Any, Any, T]
SyncStep = Callable[..., T]
AsyncStep = Callable[..., Awaitable[T]]
EffectStep = Callable[..., WithEffects[T] | Awaitable[WithEffects[T]]]


class WaitOptions(TypedDict, total=False):
    """The options of a wait."""

    name: str  # in the journal; by default it is derived from what the run waits for
    timeout: str | None  # after which the wait returns None
    look_back: bool  # False ignores the events from before the wait


def _checked(method: F) -> F:
    """End the run at invalid arguments. The job's retries would only delay the message."""

    @wraps(method)
    def call(self: Run, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except (TypeError, ValueError) as error:
            raise self._journal.stop(GiveUp(f"run.{method.__name__}: {error}")) from None

    return cast(F, call)


class Run:
    """A run of an async workflow. Each method returns the recorded outcome if there is one."""

    def __init__(
        self, journal: Journal, name: str, context: Any, encode_input: Callable[[object], object]
    ) -> None:
        self.id: str | None = journal.unique_key and journal.unique_key.removeprefix(f"{name}/")
        self.job_id = journal.job_id
        self.context = context  # the HookContext on a node, and the job in a worker program
        self._journal = journal
        self._name = name
        self._encode_input = encode_input

    @overload
    def step(
        self, name: str, function: EffectStep[T], /, *args: Any, **options: Unpack[StepOptions]
    ) -> Pending[T]: ...
    @overload
    def step(
        self, name: str, function: AsyncStep[T], /, *args: Any, **options: Unpack[StepOptions]
    ) -> Pending[T]: ...
    @overload
    def step(
        self, name: str, function: SyncStep[T], /, *args: Any, **options: Unpack[StepOptions]
    ) -> Pending[T]: ...
    @_checked
    def step(
        self, name: str, function: SyncStep[Any], /, *args: Any, **options: Unpack[StepOptions]
    ) -> Pending[Any]:
        """Call a function until it succeeds, and commit its result and effects together.

        Raises StepFailed after its last attempt, or at once if it raises GiveUp.
        """
        is_cleanup, policy = sys.exception() is not None, steps.parse_options(options)
        call = steps.Call(partial(function, *args), result_type(function), is_cleanup, **policy)
        return self._journal.operation(name, "step", partial(steps.perform, self._journal, call))

    @_checked
    def sleep(self, name: str, duration: str) -> Pending[Any]:
        """Suspend the run for a duration like "7d"."""
        wait = partial(waits.wait, self._journal, (), _ms(duration), False)
        return self._journal.operation(name, "sleep", wait)

    @_checked
    def first(
        self, name: str, *sources: On, timeout: str | None = None, look_back: bool = True
    ) -> Pending[Message | None]:
        """Wait for the first of several events, key changes and signals, or None at the timeout.

        It sees the events since the start of the run, or since its last wait for the same source.
        """
        if not sources or not all(isinstance(each, On) for each in sources):
            raise TypeError("expected a name, and then On.event, On.key or On.signal")
        timeout_ms = None if timeout is None else _ms(timeout)
        wait = partial(waits.wait, self._journal, sources, timeout_ms, look_back)
        return self._journal.operation(name, "wait", wait)

    @_checked
    def wait_for(
        self, pattern: str, *, key: str | None = None, **options: Unpack[WaitOptions]
    ) -> Pending[Message | None]:
        """Wait for an event; see `first`."""
        return self._wait(On.event(pattern, key=key), pattern, **options)

    @_checked
    def wait_for_key(self, key: str, **options: Unpack[WaitOptions]) -> Pending[Message | None]:
        """Wait until a key is written, is deleted or expires; see `first`."""
        return self._wait(On.key(key), "key", **options)

    @_checked
    def wait_for_signal(
        self, signal: str, **options: Unpack[WaitOptions]
    ) -> Pending[Message | None]:
        """Receive the oldest signal of this name; see `first`."""
        return self._wait(On.signal(signal), f"signal {signal}", **options)

    def _wait(self, on: On, label: str, name: str = "", **options: Any) -> Pending[Message | None]:
        # A digest, because a key may be long, and readers of the journal may have no grant for it.
        default = label if on.of_key is None else f"{label} {_digest(on.of_key)}"
        return self.first(name or default, on, **options)

    @_checked
    def child(
        self, name: str, target: Target, input: object = None, **options: Unpack[JobOptions]
    ) -> Pending[Any]:
        """Start a workflow or a job, and wait for its result. Raises StepFailed."""
        jobs, hint = [start_workflow(target, input, **options)], result_type(target)

        async def join(name: str) -> Any:
            return (await waits.join(self._journal, jobs, hint, False, name))[0]

        return self._journal.operation(name, "children", join)

    @_checked
    def map(
        self,
        name: str,
        target: Target,
        inputs: Iterable[object],
        *,
        return_exceptions: bool = False,
        **options: Unpack[JobOptions],
    ) -> Pending[list[Any]]:
        """Start a child for each input, of which `concurrency` run at a time; see `gather`."""
        if isinstance(inputs, set | frozenset):
            raise TypeError("the order of a set differs between workers, so sort it")
        if options.get("concurrency") is not None:
            options.setdefault("concurrency_key", f"{self.job_id}/{_digest(name)}")
        jobs = [start_workflow(target, each, **options) for each in inputs]
        join = partial(waits.join, self._journal, jobs, result_type(target), return_exceptions)
        return self._journal.operation(name, "children", join)

    @_checked
    def gather(
        self, name: str, jobs: Iterable[Effect], *, return_exceptions: bool = False
    ) -> Pending[list[Any]]:
        """Start `submit` and `start_workflow` effects as children, and wait until all have ended.

        Return their results in order. The first failure is raised as StepFailed, or with
        `return_exceptions`, each one takes the place of its result.
        """
        join = partial(waits.join, self._journal, list(as_list(jobs)), Any, return_exceptions)
        return self._journal.operation(name, "children", join)

    @_checked
    def restart(self, input: object = None) -> Pending[NoReturn]:
        """Start over with a new input and an empty journal. The id and buffered signals stay."""
        journal, payload = self._journal, self._encode_input(input)
        units = journal.units([start_workflow(f"{journal.queue}/{self._name}", payload)])

        async def restart(name: str) -> NoReturn:
            sources = [[on.kind, on.name, on.of_key, at, at] for on, at in journal.cursors.items()]
            await journal.send("workflow.restart", units, sources[-RESTART_SOURCES_MAX:])
            raise journal.stop(Snooze())

        return journal.operation("run.restart", "restart", restart)


def _ms(duration: object) -> int | None:
    """Parse as text, because the error for a number suggests an option that runs do not have."""
    return in_ms("duration", str(duration), None)


def _digest(text: str) -> str:
    return sha256(str(text).encode()).hexdigest()[:8]


def _blocking(
    method: Callable[Concatenate[Run, P], Pending[T]],
) -> Callable[Concatenate[BlockingRun, P], T]:
    @wraps(method)
    def call(self: BlockingRun, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self._run, *args, **kwargs))

    return call


class BlockingRun:
    """A run of a sync workflow; see `Run`."""

    def __init__(self, run: Run) -> None:
        self.id, self.job_id, self.context = run.id, run.job_id, run.context
        self._run = run

    @overload
    def step(
        self, name: str, function: EffectStep[T], /, *args: Any, **options: Unpack[StepOptions]
    ) -> T: ...
    @overload
    def step(
        self, name: str, function: SyncStep[T], /, *args: Any, **options: Unpack[StepOptions]
    ) -> T: ...
    def step(self, name: str, function: SyncStep[Any], /, *args: Any, **options: Any) -> Any:
        """See `Run.step`."""
        return finish(self._run.step(name, function, *args, **options))

    sleep = _blocking(Run.sleep)
    first = _blocking(Run.first)
    wait_for = _blocking(Run.wait_for)
    wait_for_key = _blocking(Run.wait_for_key)
    wait_for_signal = _blocking(Run.wait_for_signal)
    child = _blocking(Run.child)
    map = _blocking(Run.map)
    gather = _blocking(Run.gather)
    restart = _blocking(Run.restart)
