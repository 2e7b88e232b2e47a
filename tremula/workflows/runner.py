"""Run one attempt of a workflow's job. The worker settles it by what this returns or raises.

An attempt loads the run's journal, which has the outcomes of its steps and waits so far, and calls
the function from the start. It ends in one of three ways:

- The function returns. `_complete` converts the value to the job's result.
- The function raises. `failures.abort` records what a retry should repeat.
- `Suspended` unwinds the function, for example because it has to wait. The worker then gets
  `attempt.outcome`, usually a `Snooze` that puts the job back into its queue.

Before it gives up the job, it waits for the threads of steps that have timed out (`left_steps`).
"""

import inspect
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import outcome

from tremula.runtime.api.exceptions import GiveUp, Snooze
from tremula.runtime.calls import results
from tremula.runtime.tasks.callables import errors_in
from tremula.values import typed_json, zoned_json
from tremula.values.typed_json.shapes import without_python_names
from tremula.workflows import cleanups, deploys, dry_run, failures
from tremula.workflows.attempt import RunAttempt
from tremula.workflows.blocking_run import BlockingRun
from tremula.workflows.execution import Execution
from tremula.workflows.journal import Journal
from tremula.workflows.run import Run
from tremula.workflows.runtimes.base import LoopRuntime, Runtime
from tremula.workflows.targets import Definition
from tremula.workflows.types import RunCancelled, Suspended


class LeasedRun(NamedTuple):
    """A run's job, as a worker has got it."""

    context: Any
    queue: str
    name: str
    job_id: int
    begun: Sequence[Any] | None  # the result of `workflow.begin`, if the fetch has included it


async def run_attempt(definition: Definition, job: LeasedRun, runtime: Runtime) -> Any:
    context = job.context
    attempt = RunAttempt(runtime, job.queue, job.job_id, context.fencing_token, context.traceparent)
    usage = context.usage
    usage.in_workflow = True
    usage.refusal = None  # of middleware
    attempt.usage = usage
    try:
        begun = job.begun or await attempt.send("workflow.begin")
        journal = Journal(attempt, begun)
        if not journal.begun.is_current:  # a step would run, and its record be refused
            raise attempt.postpone("the cluster holds an old format: run `cluster upgrade confirm`")
        await journal.load()
        if definition.deadline_ms is not None and not journal.has_deadline:
            # Record only the deadline, without receipts, warnings or a status.
            await attempt.send("workflow.note", [], [], None, definition.deadline_ms)
        return await _execute(definition, job, journal)
    except Suspended:
        assert attempt.outcome is not None, "`stop` has set it"
        if isinstance(attempt.outcome, Snooze):
            await attempt.left_steps.wait_for_end()
        else:  # the worker must get the outcome before it kills the process
            await attempt.left_steps.wait_for_grace()
        raise attempt.outcome from None
    finally:
        usage.in_workflow = False  # for middleware
        attempt.stop(Snooze())  # for tasks that outlive the function
        attempt.left_steps.stop_now()  # it may have been cancelled, and so could not wait
        attempt.left_steps.report_if_running()


async def _execute(definition: Definition, job: LeasedRun, journal: Journal) -> Any:
    attempt = journal.attempt
    look_ahead = partial(dry_run.look_ahead, partial(_call_function, definition, job), journal)
    await cleanups.apply_rule(journal, definition.retry_after_cleanup)
    execution = Execution(journal, look_ahead, strict_replay=definition.strict_replay)
    ended = await execution.run(partial(_complete, definition, job, execution, journal))
    errors = list(errors_in(ended.error)) if isinstance(ended, outcome.Error) else []
    expected = (Exception, RunCancelled, attempt.runtime.cancelled_errors)
    if all(isinstance(each, expected) for each in errors):  # otherwise the attempt is stopping
        attempt.check()
        execution.scheduler.interruptions.forget_unstarted()
        await execution.scheduler.interruptions.record()
        await execution.scheduler.unwind_if_stuck()
        if not errors:
            await execution.cleanups.admit_end()
            await deploys.report_removed_calls(journal)
        await journal.send_notes(with_receipts=bool(errors))
        if errors:
            cleanup = execution.cleanups.done_for(errors)
            await failures.abort(journal, execution.history, errors, cleanup)
    return ended.unwrap()


async def _complete(
    definition: Definition, job: LeasedRun, execution: Execution, journal: Journal
) -> Any:
    """Call the function, and return the result or the effects of its job."""
    returned = await _call_function(definition, job, execution)
    execution.attempt.check()  # the function may have swallowed Suspended
    if execution.cancellation.was_missed:
        raise RunCancelled  # a deploy has left no call that could raise it
    execution.cancellation.warn_if_swallowed()
    if execution.unawaited:
        name = next(iter(execution.unawaited))
        raise GiveUp(f'"{name}" did not run: put await before its call')
    result, effects = results.split(returned, results.result_type(definition.function))
    if result is None:
        return effects or None
    if effects:
        run = Run(execution, definition, job.name, job.context)
        await run.step("run.effects", lambda: effects, max_attempts=1)
    return zoned_json.loads_exact(result)


async def _call_function(definition: Definition, job: LeasedRun, execution: Execution) -> Any:
    run = Run(execution, definition, job.name, job.context)
    inputs = _decode_inputs(definition, job, execution.attempt)
    if isinstance(execution.attempt.runtime, LoopRuntime):
        return await definition.function(run, *inputs)
    returned = definition.function(BlockingRun(run), *inputs)
    if inspect.iscoroutine(returned):
        returned.close()
        raise GiveUp(
            "the workflow returned a coroutine: make it and its decorators' wrappers async"
        )
    return returned


def _decode_inputs(definition: Definition, job: LeasedRun, attempt: RunAttempt) -> list[Any]:
    """Return the input, or nothing if the function takes none or should use its default."""
    parameter = definition.parameter
    if parameter is None:
        return []
    content = job.context.content()
    if content in (None, b"") and parameter.default is not parameter.empty:
        return []
    hint = typed_json.annotation(definition.function, parameter.name)
    try:
        return [without_python_names(typed_json.decode, content, hint)]
    except Exception as error:  # the validators of models may raise anything
        raise attempt.give_up(f"the input does not fit its annotation: {error}") from None
