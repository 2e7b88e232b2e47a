"""The first argument of an async workflow function.

Each method builds a call, gives it a unique name, and passes it to `Execution`. That returns the
outcome from the run's journal if an earlier attempt has recorded one, and otherwise carries the
call out. The overloads exist only for type checkers.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from functools import wraps
from typing import Any, Literal, NoReturn, Unpack, cast, overload

from tremula.effects import Effect, Effects, as_list, submit
from tremula.jobs.functions import Submittable, shows_last_overload
from tremula.jobs.options import JobOptions
from tremula.limits.workflows import STATUS_BYTES_MAX
from tremula.runtime.calls.async_contexts import RunContext
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.calls.results import limited_json, result_type
from tremula.values import typed_json
from tremula.values.units import Duration, delay_in_ms
from tremula.workflows.children import ChildCall, ChildrenCall
from tremula.workflows.entries import map_key, run_id_of, short_digest
from tremula.workflows.execution import Execution
from tremula.workflows.hook_calls import HookCall
from tremula.workflows.journal import Journal
from tremula.workflows.pending import Pending
from tremula.workflows.slow_hooks import slow_hooks_of
from tremula.workflows.starting import encode_input, start_child, start_item
from tremula.workflows.steps import ClockCall, StepCall
from tremula.workflows.targets import Definition, TargetWithoutInput, TypedTarget, UntypedTarget
from tremula.workflows.types import (
    Message,
    On,
    RunCallOptions,
    StepFailed,
    StepOptions,
    WaitOptions,
    WithEffects,
)
from tremula.workflows.waits import SleepCall, WaitCall


def _checked[F: Callable[..., Any]](method: F) -> F:
    """End the run at invalid arguments. The job's retries would only delay the message."""

    @wraps(method)
    def call(self: Run, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except (TypeError, ValueError) as error:
            raise self._journal.attempt.give_up(f"run.{method.__name__}: {error}") from None

    return cast(F, call)


class Run:
    """A run of an async workflow. Each method returns the recorded outcome if there is one."""

    def __init__(
        self, execution: Execution, definition: Definition, name: str, context: Any
    ) -> None:
        self.id: str = _id_of(execution.journal, name)
        """The id that the run was started with, or else "run-" and the id of its job."""
        self.job_id: int = execution.attempt.job_id
        """The id of the run's job."""
        self.context: RunContext = context
        """The context of the job's current attempt."""
        self._execution = execution
        self._journal = execution.journal
        self._names = execution.names
        self._definition = definition
        self._name = name

    @overload
    def step[*Arguments](
        self,
        name: str,
        function: Callable[[*Arguments], Effects | Awaitable[Effects]],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> Pending[None]: ...
    @overload
    def step[*Arguments, T](
        self,
        name: str,
        function: Callable[[*Arguments], WithEffects[T] | Awaitable[WithEffects[T]]],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> Pending[T]: ...
    @overload
    def step[*Arguments, T](
        self,
        name: str,
        function: Callable[[*Arguments], Awaitable[T]],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> Pending[T]: ...
    @overload
    def step[*Arguments, T](
        self,
        name: str,
        function: Callable[[*Arguments], T],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> Pending[T]: ...
    @_checked  # type: ignore[misc]  # mypy cannot match `*Arguments` with `Any`
    def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, **options: Unpack[StepOptions]
    ) -> Pending[Any]:
        """Call a function until it succeeds, and commit its result and effects together.

        Raises StepFailed after its last attempt, or immediately if it raises GiveUp. An exception
        that `raises` declares is recorded, and raised with its own class.
        """
        name = self._names.assign(name)
        check_cancellation = self._execution.scheduler.check_cancellation
        call = StepCall(
            self._journal, self.context, name, function, args, options, check_cancellation
        )
        return self._execution.submit(call)

    @overload
    def call(
        self, name: str, hook: str, payload: object = ..., **options: Unpack[RunCallOptions]
    ) -> Pending[Any]: ...
    @overload
    def call[Input](
        self,
        name: str,
        hook: Callable[[Any, Input], Effects | Awaitable[Effects | None] | None],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> Pending[None]: ...
    @overload
    def call(
        self,
        name: str,
        hook: Callable[[Any], Effects | Awaitable[Effects | None] | None],
        **options: Unpack[RunCallOptions],
    ) -> Pending[None]: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], WithEffects[T] | Awaitable[WithEffects[T]]],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> Pending[T]: ...
    @overload
    def call[T](
        self,
        name: str,
        hook: Callable[[Any], WithEffects[T] | Awaitable[WithEffects[T]]],
        **options: Unpack[RunCallOptions],
    ) -> Pending[T]: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], Awaitable[T]],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> Pending[T]: ...
    @overload
    def call[T](
        self, name: str, hook: Callable[[Any], Awaitable[T]], **options: Unpack[RunCallOptions]
    ) -> Pending[T]: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], T],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> Pending[T]: ...
    @overload
    def call[T](
        self, name: str, hook: Callable[[Any], T], **options: Unpack[RunCallOptions]
    ) -> Pending[T]: ...
    @_checked
    def call(
        self,
        name: str,
        hook: Callable[..., Any] | str,
        payload: object = None,
        **options: Unpack[RunCallOptions],
    ) -> Pending[Any]:
        """Call a hook once, and return its result, which is recorded with the hook's writes.

        If this raises, also for a cancellation, the hook's writes are never applied. `Decline`,
        `CallFailed` and `CallExpired` can also be caught as `StepFailed`.
        """
        timeout = options.get("timeout")
        timeout_ms = None if timeout is None else _ms(timeout)
        name = self._names.assign(name)
        slow_hooks = slow_hooks_of(self.context)
        call = HookCall(self._journal, name, hook, payload, timeout_ms, options, slow_hooks)
        return self._execution.submit(call)

    @_checked
    def now(self, name: str = "run.now") -> Pending[datetime]:
        """Record and return the cluster's time, in UTC. Each task needs its own `name`."""
        return self._execution.submit(ClockCall(self._journal, self._names.assign(name)))

    @_checked
    def sleep(self, name: str, duration: Duration) -> Pending[Any]:
        """Suspend the run for a duration like "7d"."""
        call = SleepCall(self._journal, self._names.assign(name), duration_ms=_ms(duration))
        return self._execution.submit(call)

    @_checked
    def sleep_until(self, name: str, time: datetime) -> Pending[None]:
        """Suspend the run until a time, which needs a time zone and may have passed."""
        if not isinstance(time, datetime) or time.utcoffset() is None:
            raise TypeError(f"expected a datetime with a time zone, got {time!r}")
        until_ms = max(0, math.ceil(time.timestamp() * 1000))
        call = SleepCall(self._journal, self._names.assign(name), until_ms=until_ms)
        return self._execution.submit(call)

    @_checked
    def first(
        self, name: str, *sources: On, timeout: Duration | None = None, look_back: bool = True
    ) -> Pending[Message | None]:
        """Wait for the first of several events, key changes and signals, or None at the timeout.

        It sees the events since the start of the run, or since its last wait for the same source.
        """
        if not sources or not all(isinstance(each, On) for each in sources):
            raise TypeError("expected a name, and then On.event, On.key or On.signal")
        timeout_ms = None if timeout is None else _ms(timeout)
        call = WaitCall(self._journal, self._names.assign(name), sources, timeout_ms, look_back)
        return self._execution.submit(call)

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
        default = label if on.of_key is None else f"{label} {short_digest(on.of_key)}"
        return self.first(name or default, on, **options)

    @overload
    def child[Input, T](
        self,
        name: str,
        target: TypedTarget[Input, T],
        input: Input,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> Pending[T]: ...
    @overload
    def child[**P, T](
        self,
        name: str,
        target: Submittable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Pending[T]: ...
    @overload
    def child[T](
        self,
        name: str,
        target: TargetWithoutInput[T],
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> Pending[T]: ...
    @overload
    def child(
        self,
        name: str,
        target: UntypedTarget,
        input: object = None,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> Pending[Any]: ...
    @_checked  # type: ignore[misc]  # only the implementation takes a keyword called `self`
    @shows_last_overload
    def child(self, /, *args: Any, **keywords: Any) -> Pending[Any]:
        """Start a workflow or a job, and wait for its result.

        A job takes its arguments as in `submit`, and other keywords are its options. With an `id`,
        the child can be found and signalled. Raises StepFailed, also if the id is taken.
        """
        # Bound here, because a job may have parameters called `name` and `target` too.
        missing = ("name", "target")[len(args) :]
        if not all(each in keywords for each in missing):
            raise TypeError("expected a name for this call, and then the workflow or job")
        name, target, *inputs = (*args, *map(keywords.pop, missing))
        job = start_child(target, inputs, keywords)
        call = ChildCall(self._journal, self._names.assign(name), [job], result_type(target))
        return self._execution.submit(call)

    @overload
    def map[Input, T](
        self,
        name: str,
        target: TypedTarget[Input, T],
        inputs: Iterable[Input],
        *,
        id: Callable[[Input], str] | None = None,
        return_exceptions: Literal[False] = False,
        **options: Unpack[JobOptions],
    ) -> Pending[list[T]]: ...
    @overload
    def map[Input, T](
        self,
        name: str,
        target: TypedTarget[Input, T],
        inputs: Iterable[Input],
        *,
        id: Callable[[Input], str] | None = None,
        return_exceptions: bool,
        **options: Unpack[JobOptions],
    ) -> Pending[list[T | StepFailed]]: ...
    @overload
    def map[Input](
        self,
        name: str,
        target: UntypedTarget,
        inputs: Iterable[Input],
        *,
        id: Callable[[Input], str] | None = None,
        return_exceptions: bool = False,
        **options: Unpack[JobOptions],
    ) -> Pending[list[Any]]: ...
    @_checked
    def map(
        self,
        name: str,
        target: Any,
        inputs: Iterable[Any],
        *,
        id: Callable[[Any], str] | None = None,
        return_exceptions: bool = False,
        **options: Unpack[JobOptions],
    ) -> Pending[list[Any]]:
        """Start a child for each input, with the id `id(input)`; see `gather`.

        At most `concurrency` children are between their start and their end at a time.
        """
        if isinstance(inputs, set | frozenset):
            raise TypeError("the order of a set differs between workers, so sort it")
        if options.get("concurrency") is not None:
            options.setdefault("concurrency_key", map_key(self.job_id, name))
        jobs = [
            start_item(target, each, None if id is None else id(each), options) for each in inputs
        ]
        return self._join(name, jobs, result_type(target), return_exceptions)

    @_checked
    def gather(
        self, name: str, jobs: Iterable[Effect], *, return_exceptions: bool = False
    ) -> Pending[list[Any]]:
        """Start `submit` and `start_workflow` effects as children, and wait until all have ended.

        Return their results in order. The first failure is raised as StepFailed, or with
        `return_exceptions`, each one takes the place of its result.
        """
        jobs = list(as_list(jobs))
        if not all(isinstance(each, Effect) for each in jobs):
            raise TypeError("children must be submit(...) or start_workflow(...) effects")
        return self._join(name, jobs, Any, return_exceptions)

    def _join(
        self, name: str, jobs: list[Effect], hint: Any, return_exceptions: bool
    ) -> Pending[list[Any]]:
        name = self._names.assign(name)
        call = ChildrenCall(self._journal, name, jobs, hint, return_exceptions=return_exceptions)
        return self._execution.submit(call)

    @_checked
    def patched(self, name: str) -> Pending[bool]:
        """Return False if the run had passed this point before a deploy added the call.

        The result is recorded, and applies to every call with this name until the run restarts.
        """
        return self._execution.patched(name)

    @_checked
    def set_status(self, status: object) -> None:
        """Publish a value for `handle.status()`, before the run's next step, wait or end."""
        _refuse_in_step()
        self._journal.status = limited_json(typed_json.encode_as_own_type(status), STATUS_BYTES_MAX)

    @_checked
    def add_tags(self, *tags: str) -> None:
        """Add tags by which searches find the run, before its next step, wait or end.

        If the run would have more than 16, this adds none and logs a warning.
        """
        _refuse_in_step()
        self._execution.add_tags(tags)

    @_checked
    def restart(self, input: object = None) -> Pending[NoReturn]:
        """Start over with a new input and an empty journal. The id and buffered signals stay."""
        payload = encode_input(self._definition, input)
        return self._execution.restart(submit(self._journal.attempt.queue, self._name, payload))


def _refuse_in_step() -> None:
    if CURRENT_STEP.get() is not None:  # a replay would not repeat the call
        raise TypeError("a step cannot use the run: move the call to the workflow function")


def _id_of(journal: Journal, name: str) -> Any:
    """Return a run's id. One that began without an id under format 11 keeps None, because the
    names and keys in its journal may depend on that."""
    unique_key = journal.begun.unique_key
    recorded = journal.replay.recorded
    is_format_11 = bool(recorded) and recorded[0].fingerprint is None
    if unique_key is None and is_format_11:
        return None
    return run_id_of(name, journal.attempt.job_id, unique_key)


def _ms(duration: Duration) -> int | None:
    if isinstance(duration, timedelta):
        return delay_in_ms("duration", duration)
    # As text, because the error for a number suggests an option that runs do not have.
    return delay_in_ms("duration", str(duration))
