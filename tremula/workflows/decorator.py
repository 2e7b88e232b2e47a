"""`@workflow`: turn a workflow function into a job function, for nodes and worker programs.

A run of a workflow is an ordinary job. The job function that is built here picks a runtime
(blocking, asyncio or trio), and calls `run_attempt`, which replays the run's journal and continues
it. With `on=`, the decorator also attaches a hook that starts a run for each matching event.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any, Final, Protocol, cast, overload

from tremula.effects import Effect
from tremula.events import publisher
from tremula.events.event import ERASED_TYPE, Event, PublishedData
from tremula.jobs.definition import parse_former_address
from tremula.jobs.functions import WORKFLOW
from tremula.jobs.options import EVENT_HEADER, parse_job_options
from tremula.jobs.parameters import Parameters, is_decorated, split_parameters
from tremula.lazy_imports import trio
from tremula.runtime.api.context import ClientUnavailable
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.api.injected import parse_injected
from tremula.runtime.calls.context import JobContext
from tremula.runtime.tasks.callables import is_async, validate_callable
from tremula.runtime.tasks.coroutines import finish
from tremula.values.units import Duration
from tremula.workflows.runner import LeasedRun, run_attempt
from tremula.workflows.runtimes.base import LoopRuntime, Request
from tremula.workflows.runtimes.blocking import BlockingRuntime, take_turns
from tremula.workflows.starting import start_workflow
from tremula.workflows.targets import Definition
from tremula.workflows.types import WithEffects, Workflow

type _Async[Result] = Coroutine[Any, Any, Result]
type _Effectful[Result] = WithEffects[Result] | _Async[WithEffects[Result]]

DEFAULT_QUEUE: Final = "workflows"


class _WithDefault[Input, Result](Protocol):
    """A function whose input has a default, which it gets for None."""

    def __call__(self, run: Any, input: Input = ..., /) -> Result: ...


class WorkflowDecorator(Protocol):
    """The result of `workflow(...)`. It keeps the types of a function's input and result."""

    @overload
    def __call__[Input, Result](
        self, function: _WithDefault[Input, _Effectful[Result]], /
    ) -> Workflow[Input | None, Result]: ...
    @overload
    def __call__[Input, Result](
        self, function: _WithDefault[Input, _Async[Result]], /
    ) -> Workflow[Input | None, Result]: ...
    @overload
    def __call__[Input, Result](
        self, function: _WithDefault[Input, Result], /
    ) -> Workflow[Input | None, Result]: ...
    @overload
    def __call__[Input, Result](
        self, function: Callable[[Any, Input], _Effectful[Result]], /
    ) -> Workflow[Input, Result]: ...
    @overload
    def __call__[Input, Result](
        self, function: Callable[[Any, Input], _Async[Result]], /
    ) -> Workflow[Input, Result]: ...
    @overload
    def __call__[Input, Result](
        self, function: Callable[[Any, Input], Result], /
    ) -> Workflow[Input, Result]: ...
    @overload
    def __call__[Result](
        self, function: Callable[[Any], _Effectful[Result]], /
    ) -> Workflow[None, Result]: ...
    @overload
    def __call__[Result](
        self, function: Callable[[Any], _Async[Result]], /
    ) -> Workflow[None, Result]: ...
    @overload
    def __call__[Result](self, function: Callable[[Any], Result], /) -> Workflow[None, Result]: ...


def workflow(
    queue: str = DEFAULT_QUEUE,
    *,
    name: str | None = None,
    on: str | None = None,
    id: Callable[[Event], str] = lambda event: event.key or f"event-{event.revision}",
    deadline: Duration | None = None,
    strict_replay: bool = False,
    retry_after_cleanup: bool | None = None,
    group: str | None = None,
    **options: Any,
) -> WorkflowDecorator:
    """Mark a sync or async function of a run and an optional input as a workflow.

    Each event that matches the pattern `on` starts a run with its content as the input, once for
    each `id(event)`. An event with a used id and other content becomes a dead letter, unless
    `if_exists` says otherwise. A run is cancelled `deadline` after its submission. With
    `strict_replay`, it fails if a replay passes other arguments to a recorded step.
    `retry_after_cleanup` overrides the project's setting of that name. `group` is the consumer
    group with which workers read `on`, by default QUEUE.NAME-start. A rename must keep it.
    `options` are those of `@job`.
    """
    if callable(queue):
        raise TypeError("@workflow needs its parentheses: @workflow() or @workflow(QUEUE)")
    if not isinstance(retry_after_cleanup, bool | None):
        raise TypeError(f"retry_after_cleanup: expected a boolean, got {retry_after_cleanup!r}")
    deadline_ms = (parse_job_options({"deadline": deadline}, "", b"") or {}).get("deadline_ms")

    def decorate(function: Any) -> Any:
        if isinstance(function, staticmethod | classmethod):
            return type(function)(decorate(function.__func__))
        found = split_parameters(function, parse_injected(function, options.get("injected")))
        parameter = _input_parameter(function, found)
        definition = Definition(
            function,
            queue,
            parameter,
            deadline_ms,
            strict_replay,
            retry_after_cleanup,
        )
        if is_async(function):
            _load_runtimes()
        handler = _job_function(definition)
        job(queue, name=name, **options)(handler)
        setattr(handler, WORKFLOW, definition)
        if on is not None:
            own_name = name or function.__name__
            former = parse_former_address(options.get("renamed_from"), queue, own_name)
            if former and group is None:
                raise TypeError(
                    f"{own_name} is renamed, so it must name the consumer group that has its"
                    f' position in `on`: add group="{".".join(former)}-start", and keep that'
                )
            renamed_from = f"{former[1]}-start" if former and former[1] != own_name else None
            mark = hook(
                on,
                name=f"{own_name}-start",
                version=options.get("version"),
                renamed_from=renamed_from,
            )
            starter: Any = mark(lambda given: _start(handler, id, given.event))
            starter.group = group or f"{queue}.{own_name}-start"
            handler.__tremula_starter__ = starter
        return handler

    return cast(WorkflowDecorator, decorate)


def _input_parameter(function: Callable[..., Any], found: Parameters) -> inspect.Parameter | None:
    """Validate a workflow function, and return the parameter that takes its input."""
    others = found.submitted
    has_more_inputs = any(each.default is each.empty for each in others[1:])
    if found.context is None or has_more_inputs:
        raise TypeError(
            f"the workflow {function!r} must take a run and at most one input, besides the"
            " parameters in `injected`"
        )
    if problem := validate_callable(function):
        raise TypeError(f"the workflow {function!r} {problem}")
    if not others or (is_decorated(function) and others[0].kind is others[0].KEYWORD_ONLY):
        return None
    return others[0]


def _job_function(declared: Definition) -> Any:
    def bind(args: tuple[Any, ...]) -> tuple[Definition, Any]:
        """Separate the context from the instance or class that a method gets before it."""
        *owner, context = args
        if owner:
            return declared._replace(function=partial(declared.function, *owner)), context
        return declared, context

    async def run_async(*args: Any) -> Any:
        definition, context = bind(args)
        leased = _leased_run(definition, context)
        return await run_attempt(definition, leased, _loop_runtime(_request_of(context)))

    def run_sync(*args: Any) -> Any:
        definition, context = bind(args)
        main = partial(run_attempt, definition, _leased_run(definition, context))
        try:
            runtime = BlockingRuntime(_request_of(context))
        except ClientUnavailable:  # the handler gets a client when it moves to the node's loop
            return take_turns(main, lambda name, args: _request_of(context)(name, args))
        return finish(main(runtime))

    handler: Any = run_async if is_async(declared.function) else run_sync
    handler.__signature__ = inspect.signature(handler)
    return wraps(declared.function)(handler)


def _load_runtimes() -> None:
    """Check the private names of the loops in use now, before a run would spend its attempts."""
    for loop in ("asyncio", "trio"):
        if loop in sys.modules:
            importlib.import_module(f"tremula.workflows.runtimes.on_{loop}")


def _loop_runtime(request: Request) -> LoopRuntime:
    """Return the runtime for the current event loop. Each loop is slow to import."""
    if trio.lowlevel.in_trio_task():
        from tremula.workflows.runtimes.on_trio import TrioRuntime

        return TrioRuntime(request)
    from tremula.workflows.runtimes.on_asyncio import AsyncioRuntime

    return AsyncioRuntime(request)


def _request_of(context: JobContext) -> Request:
    """Use the worker's own connection if it is in this process."""
    return context.worker_request or context.client.request


def _leased_run(definition: Definition, context: JobContext) -> LeasedRun:
    if not context.delivery.is_job:
        raise GiveUp("a workflow handles only jobs: use @workflow(on=PATTERN) for events")
    submitted: Event = context.delivery.event
    if submitted.content_type == ERASED_TYPE:
        raise GiveUp("the run was erased")
    # The node may append the result of `workflow.begin`, which saves that request.
    has_begun = len(submitted.data) > PublishedData.BEGUN
    return LeasedRun(
        context=context,
        queue=context.queue,
        name=submitted.topic,
        job_id=submitted.revision,
        begun=submitted.data[PublishedData.BEGUN] if has_begun else None,
    )


def _start(target: Any, id_of: Callable[[Event], str], event: Event) -> list[Effect]:
    if event.is_erased:
        return []
    key = f" {event.key}" if event.topic.startswith("hooks.kv.") else ""
    headers = {EVENT_HEADER: f"{event.revision}{key}"}
    return [start_workflow(target, publisher.content(event), id=id_of(event), headers=headers)]
