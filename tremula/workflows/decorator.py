"""`@workflow`: turn a workflow function into a job function, for nodes and worker programs."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import Any, Final, NamedTuple

from tremula.effects import Effect
from tremula.events import publisher
from tremula.events.event import ERASED_TYPE, Event
from tremula.handlers.context import ClientUnavailable, HookContext
from tremula.handlers.decorators import hook, job
from tremula.handlers.exceptions import GiveUp, Snooze
from tremula.jobs.options import EVENT_HEADER
from tremula.limits.workflows import ENTRIES_WAITING_MAX
from tremula.tasks.callables import errors_in, is_async, validate_callable
from tremula.values import typed_json
from tremula.workflows import dry_run, steps
from tremula.workflows.journal import Journal
from tremula.workflows.run import BlockingRun, Run
from tremula.workflows.runtimes import BlockingRuntime, Runtime, finish, take_turns
from tremula.workflows.starting import encode_input, result_type, start_workflow
from tremula.workflows.types import RunCancelled, StepFailed, Suspended

Function = Callable[..., Any]

DEFAULT_QUEUE: Final = "workflows"


class _Definition(NamedTuple):
    function: Function
    queue: str
    parameter: inspect.Parameter | None  # that takes the input


def workflow(
    queue: str = DEFAULT_QUEUE,
    *,
    name: str | None = None,
    on: str | None = None,
    id: Callable[[Event], str] = lambda event: event.key or f"event-{event.revision}",
    **options: Any,
) -> Callable[[Function], Callable[[Any], Any]]:
    """Mark a sync or async function of a run and an optional input as a workflow.

    Each event that matches the pattern `on` starts a run with its content as the input, once for
    each `id(event)`. `options` are those of `@job`.
    """
    if callable(queue):
        raise TypeError("@workflow needs its parentheses: @workflow() or @workflow(QUEUE)")

    def decorate(function: Function) -> Function:
        parameters = list(inspect.signature(function).parameters.values())
        if not parameters or any(each.default is each.empty for each in parameters[2:]):
            raise TypeError(f"the workflow {function!r} must take a run and at most one input")
        if problem := validate_callable(function):
            raise TypeError(f"the workflow {function!r} {problem}")
        definition = _Definition(function, queue, parameters[1] if parameters[1:] else None)

        async def run_async(context: Any) -> Any:
            return await _execute(definition, context, Runtime(_client_of(context).request))

        def run_sync(context: Any) -> Any:
            try:
                runtime = BlockingRuntime(_client_of(context).request)
            except ClientUnavailable:
                main = partial(_execute, definition, context)
                return take_turns(main, lambda *request: context.client.request(*request))
            return finish(_execute(definition, context, runtime))

        handler: Any = run_async if is_async(function) else run_sync
        handler.__signature__ = inspect.signature(handler)
        job(queue, name=name, **options)(wraps(function)(handler))
        handler.__tremula_input__ = definition.parameter
        if on is not None:
            starter = hook(
                on, name=f"{name or function.__name__}-start", version=options.get("version")
            )
            handler.__tremula_starter__ = starter(lambda given: _start(handler, id, given.event))
        return handler  # type: ignore[no-any-return]

    return decorate


def _start(target: Function, id_of: Callable[[Event], str], event: Event) -> list[Effect]:
    if event.is_erased:
        return []
    key = f" {event.key}" if event.topic.startswith("hooks.kv.") else ""
    headers = {EVENT_HEADER: f"{event.revision}{key}"}
    return [start_workflow(target, publisher.content(event), id=id_of(event), headers=headers)]


def _client_of(context: Any) -> Any:
    if not isinstance(context, HookContext):
        return context
    if not context.delivery.is_job:
        raise GiveUp("a workflow handles only jobs: use @workflow(on=PATTERN) for events")
    return context.client


async def _execute(definition: _Definition, context: Any, runtime: Runtime) -> Any:
    """Run one attempt. The worker settles the job according to what this returns or raises."""
    if isinstance(context, HookContext):
        name, submitted = context.topic, context.event
        queue, job_id = definition.queue, context.revision
    else:
        name, submitted = context.name, context.delivery.event
        queue, job_id = context.queue, context.id
    if submitted.content_type == ERASED_TYPE:
        raise GiveUp("the run was erased")
    journal = Journal(runtime, queue, job_id, context.fencing_token, context.traceparent)
    if (revision := submitted.headers.get(EVENT_HEADER, "").partition(" ")[0]).isdecimal():
        journal.since = min(int(revision), job_id)
    encode = partial(encode_input, definition.function, definition.parameter)
    journal.look_ahead = partial(
        dry_run.look_ahead, lambda dry: _call(definition, dry, Run(dry, name, context, encode))
    )
    try:
        await journal.begin(*submitted.data[3:4])
        try:
            return await _complete(definition, journal, Run(journal, name, context, encode))
        except BaseException as error:
            await _abort(journal, list(errors_in(error)))
            raise
    except Suspended:
        assert journal.outcome is not None, "`stop` has set it"
        raise journal.outcome from None
    finally:
        journal.stop(Snooze())  # for tasks that outlive the function


async def _call(definition: _Definition, journal: Journal, run: Run) -> Any:
    function, inputs = definition.function, []
    if (parameter := definition.parameter) is not None:
        content = run.context.content()
        if content not in (None, b"") or parameter.default is parameter.empty:
            hint = typed_json.annotation(function, parameter.name)
            inputs.append(journal.decode("the input", content, hint))
    if journal.runtime.is_concurrent:
        return await function(run, *inputs)
    return function(BlockingRun(run), *inputs)


async def _complete(definition: _Definition, journal: Journal, run: Run) -> Any:
    returned = await _call(definition, journal, run)
    journal.check()  # the function may have swallowed Suspended
    if journal.before_cancellation is not None:
        raise RunCancelled  # a deploy has left no call that could raise it
    if journal.unawaited:
        raise GiveUp(f'"{next(iter(journal.unawaited))}" did not run: put await before its call')
    result, effects = steps.split(returned, result_type(definition.function))
    if effects and result is not None:
        await run.step("run.effects", lambda: effects, max_attempts=1)
    return (effects or None) if result is None else json.loads(result)


async def _abort(journal: Journal, errors: list[BaseException]) -> None:
    """Stop the attempt if the journal explains these errors. Others fail it like any job's."""
    if not all(isinstance(each, Exception | Suspended | RunCancelled) for each in errors):
        return
    journal.check()
    failures = [each for error in errors for each in _causes(error) if isinstance(each, StepFailed)]
    if failures:
        await journal.send("workflow.abort", [each.step for each in failures][:ENTRIES_WAITING_MAX])
    if all(isinstance(each, RunCancelled) for each in errors):
        await journal.send("workflow.abort", [])
        raise journal.stop(Snooze())
    final = [each for each in errors if isinstance(each, StepFailed | GiveUp)]
    if final:
        raise journal.stop(GiveUp("; ".join(map(str, final))))
    if any(isinstance(each, RunCancelled) for each in errors):  # a worker takes it for its own exit
        raise journal.stop(next(each for each in errors if isinstance(each, Exception)))


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and what led to it, back to the nearest failed steps."""
    yield error
    if isinstance(error, Exception) and not isinstance(error, StepFailed):
        for cause in errors_in(error.__cause__ or error.__context__):
            yield from _causes(cause)
