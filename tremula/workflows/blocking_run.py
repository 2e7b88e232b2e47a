"""The first argument of a sync workflow function."""

from collections.abc import Awaitable, Callable, Iterable
from functools import wraps
from typing import Any, Concatenate, Literal, Unpack, overload

from tremula.effects import Effects
from tremula.jobs.functions import Submittable, shows_last_overload
from tremula.jobs.options import JobOptions
from tremula.runtime.calls.context import JobContext
from tremula.runtime.tasks.coroutines import finish
from tremula.workflows.pending import Pending
from tremula.workflows.run import Run
from tremula.workflows.targets import TargetWithoutInput, TypedTarget, UntypedTarget
from tremula.workflows.types import RunCallOptions, StepFailed, StepOptions, WithEffects


def _blocking[**P, T](
    method: Callable[Concatenate[Run, P], Pending[T]],
) -> Callable[Concatenate[BlockingRun, P], T]:
    @wraps(method)
    def call(self: BlockingRun, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self._run, *args, **kwargs))

    return call


class BlockingRun:
    """A run of a sync workflow. It has the methods of `Run`, without `await`."""

    def __init__(self, run: Run) -> None:
        self.id = run.id
        """See `Run.id`."""
        self.job_id = run.job_id
        """See `Run.job_id`."""
        self.context: JobContext = run.context
        """See `Run.context`."""
        self._run = run

    now = _blocking(Run.now)
    sleep = _blocking(Run.sleep)
    sleep_until = _blocking(Run.sleep_until)
    first = _blocking(Run.first)
    wait_for = _blocking(Run.wait_for)
    wait_for_key = _blocking(Run.wait_for_key)
    wait_for_signal = _blocking(Run.wait_for_signal)
    gather = _blocking(Run.gather)
    patched = _blocking(Run.patched)
    restart = _blocking(Run.restart)

    def set_status(self, status: object) -> None:
        """See `Run.set_status`."""
        self._run.set_status(status)

    def add_tags(self, *tags: str) -> None:
        """See `Run.add_tags`."""
        self._run.add_tags(*tags)

    # `_blocking` would keep only the first overload of the other methods.

    @overload
    def step[*Arguments](
        self,
        name: str,
        function: Callable[[*Arguments], Effects],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> None: ...
    @overload
    def step[*Arguments, T](
        self,
        name: str,
        function: Callable[[*Arguments], WithEffects[T]],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> T: ...
    @overload
    def step[*Arguments, T](
        self,
        name: str,
        function: Callable[[*Arguments], T],
        /,
        *args: *Arguments,
        **options: Unpack[StepOptions],
    ) -> T: ...
    def step(  # type: ignore[misc]  # as in `Run`
        self, name: str, function: Callable[..., Any], /, *args: Any, **options: Any
    ) -> Any:
        """See `Run.step`."""
        return finish(self._run.step(name, function, *args, **options))

    @overload
    def call(
        self, name: str, hook: str, payload: object = ..., **options: Unpack[RunCallOptions]
    ) -> Any: ...
    @overload
    def call[Input](
        self,
        name: str,
        hook: Callable[[Any, Input], Effects | Awaitable[Effects | None] | None],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> None: ...
    @overload
    def call(
        self,
        name: str,
        hook: Callable[[Any], Effects | Awaitable[Effects | None] | None],
        **options: Unpack[RunCallOptions],
    ) -> None: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], WithEffects[T] | Awaitable[WithEffects[T]]],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> T: ...
    @overload
    def call[T](
        self,
        name: str,
        hook: Callable[[Any], WithEffects[T] | Awaitable[WithEffects[T]]],
        **options: Unpack[RunCallOptions],
    ) -> T: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], Awaitable[T]],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> T: ...
    @overload
    def call[T](
        self, name: str, hook: Callable[[Any], Awaitable[T]], **options: Unpack[RunCallOptions]
    ) -> T: ...
    @overload
    def call[Input, T](
        self,
        name: str,
        hook: Callable[[Any, Input], T],
        payload: Input,
        **options: Unpack[RunCallOptions],
    ) -> T: ...
    @overload
    def call[T](
        self, name: str, hook: Callable[[Any], T], **options: Unpack[RunCallOptions]
    ) -> T: ...
    def call(
        self,
        name: str,
        hook: Callable[..., Any] | str,
        payload: object = None,
        **options: Unpack[RunCallOptions],
    ) -> Any:
        """See `Run.call`."""
        return finish(self._run.call(name, hook, payload, **options))

    @overload
    def child[Input, T](
        self,
        name: str,
        target: TypedTarget[Input, T],
        input: Input,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> T: ...
    @overload
    def child[**P, T](
        self,
        name: str,
        target: Submittable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def child[T](
        self,
        name: str,
        target: TargetWithoutInput[T],
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> T: ...
    @overload
    def child(
        self,
        name: str,
        target: UntypedTarget,
        input: object = None,
        *,
        id: str | None = None,
        **options: Unpack[JobOptions],
    ) -> Any: ...
    @shows_last_overload  # type: ignore[misc]  # as in `Run`
    def child(self, /, *args: Any, **keywords: Any) -> Any:
        """See `Run.child`."""
        return finish(self._run.child(*args, **keywords))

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
    ) -> list[T]: ...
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
    ) -> list[T | StepFailed]: ...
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
    ) -> list[Any]: ...
    def map(
        self,
        name: str,
        target: Any,
        inputs: Iterable[Any],
        *,
        id: Callable[[Any], str] | None = None,
        return_exceptions: bool = False,
        **options: Unpack[JobOptions],
    ) -> Any:
        """See `Run.map`."""
        return finish(
            self._run.map(
                name, target, inputs, id=id, return_exceptions=return_exceptions, **options
            )
        )
