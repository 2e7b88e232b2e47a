"""The effects that start and signal runs.

A run is a job, so starting one is a `job.submit`. Its id becomes the job's unique key, and its
input the payload. The three ways to start one differ only in how they take that input:

    start_workflow   one value or none
    start_item       one value, which may be None (`run.map`)
    start_child      the arguments of a call, mixed with options (`run.child`)
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Unpack, overload

from tremula.effects import Effect, submit, without_defaults
from tremula.jobs.definition import definition_of
from tremula.jobs.functions import WORKFLOW
from tremula.jobs.options import JobOptions
from tremula.jobs.payloads import encode_payload
from tremula.jobs.retention import with_window
from tremula.values import typed_json
from tremula.workflows.stable_input import with_sorted_sets
from tremula.workflows.targets import (
    Definition,
    Target,
    TargetWithoutInput,
    TypedTarget,
    UntypedTarget,
    address_of,
    unique_key_of,
)

_CHILD_KEYWORDS: Final = {"input", "id", "headers", *JobOptions.__annotations__}


@overload
def start_workflow[Input](
    target: TypedTarget[Input, Any],
    input: Input,
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect: ...
@overload
def start_workflow(
    target: TargetWithoutInput[Any],
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect: ...
@overload
def start_workflow(
    target: UntypedTarget,
    input: object = ...,
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect: ...
def start_workflow(
    target: Any,
    input: object = ...,
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect:
    """Start a run, unless the workflow has one with this `id`. The options are those of a job.

    If that one has another input, the start is rejected, unless `if_exists` says what to do.
    """
    given = options if headers is None else {**options, "headers": headers}
    job = definition_of(target)
    if input is None and not (job is not None and job.arguments.is_none_ambiguous):
        input = ...  # None counts as no input, unless the function can tell the two apart
    inputs = [input]
    if input is ...:
        inputs = [] if job is not None and job.arguments.are_optional else [None]
    return _submission(target, inputs, arguments={}, run_id=id, options=given)


def start_item(target: Target, item: object, id: str | None, options: JobOptions) -> Effect:
    """Like `start_workflow`, but None is an input like any other, and never an omitted one."""
    return _submission(target, [item], arguments={}, run_id=id, options=options, is_child=True)


def start_child(target: Target, inputs: Sequence[object], keywords: Mapping[str, Any]) -> Effect:
    """Like `start_workflow`, but a job takes its arguments as in `submit`."""
    parameters = _parameter_names(target, inputs, keywords)
    arguments = {name: value for name, value in keywords.items() if name in parameters}
    options = {name: value for name, value in keywords.items() if name not in parameters}
    if "input" in options and not inputs:
        inputs = [options.pop("input")]
    run_id = options.pop("id", None)
    return _submission(target, inputs, arguments, run_id, options, is_child=True)


def _parameter_names(
    target: Target, inputs: Sequence[object], keywords: Mapping[str, Any]
) -> set[str]:
    """Return the keywords that go to the function. A parameter wins over an option of its name,
    but `**kwargs` does not."""
    job = definition_of(target)
    if job is None:
        return set()
    names = job.arguments.keywords_after(inputs)
    if job.arguments.takes_any_keyword:
        names |= keywords.keys() - _CHILD_KEYWORDS
    return names


def _submission(
    target: Target,
    inputs: Sequence[object],
    arguments: dict[str, Any],
    run_id: str | None,
    options: Any,
    *,
    is_child: bool = False,
) -> Effect:
    """Return the `job.submit` for the call `target(*inputs, **arguments)`."""
    if "queue" in options:
        raise TypeError(
            'there is no option "queue": pass function.using(queue=...) or "QUEUE/NAME"'
        )
    job = definition_of(target)  # None for "QUEUE/NAME"
    if job is not None:
        is_inherited = "if_exists" not in options
        job = job.using(**options)
        options = job.options  # now with those of its decorator
        has_key = run_id is not None or not options.keys().isdisjoint(
            ("unique", "unique_key", "debounce")
        )
        if is_inherited and (is_child or not has_key):  # it has no duplicate to decide about
            options = {name: value for name, value in options.items() if name != "if_exists"}
    if run_id is not None:
        options = with_window({**options, "unique_key": unique_key_of(target, run_id)})
    payload = _payload(target, inputs, arguments)
    queue, name = address_of(target)
    effect = submit(queue, name, payload, **options)
    # The cluster would otherwise restore an option of the decorator that the caller has removed.
    return effect if job is None else without_defaults(effect, job.overridden)


def _payload(target: Target, inputs: Sequence[object], arguments: dict[str, Any]) -> object:
    """Encode the arguments of a `@job` function by name, and any other input as one value."""
    job = definition_of(target)
    if job is not None and job.arguments:
        return job.arguments.encode(inputs, arguments)
    if len(inputs) > 1:
        raise TypeError("only a @job function takes several arguments: combine them in a dataclass")
    workflow = None if job is None else getattr(job.function, WORKFLOW, None)
    return encode_input(workflow, inputs[0] if inputs else None)


def encode_input(definition: Definition | None, input: object) -> object:
    """Return an input as a payload. Raises TypeError or ValueError if it would not be restored."""
    # JSON data is left to the worker, which keeps a run whose input does not fit.
    if isinstance(input, bytes) or typed_json.is_json(input):
        return input
    if definition is None or definition.parameter is None:
        data = typed_json.encode_as_own_type(input, tolerated=typed_json.Severity.CONVERTED)
    else:
        hint = typed_json.annotation(definition.function, definition.parameter.name)
        data = typed_json.encode_as(input, hint, typed_json.Severity.CONVERTED)
    return with_sorted_sets(data, input)


def signal_workflow(
    target: Target, id: str, name: str, value: object = None, *, optional: bool = False
) -> Effect:
    """Send a signal to the run with this `id`.

    If the run has ended or does not exist, the signal is rejected, together with the writes that
    commit with it. An `optional` signal is dropped instead, and those writes apply.
    """
    queue, _ = address_of(target)
    effect = signal_job(queue, unique_key_of(target, id), name, value)
    return Effect(effect.name, (*effect.arguments, True)) if optional else effect


def signal_job(queue: str, run: int | str, name: str, value: object) -> Effect:
    """Send a signal to a run, given the id or the unique key of its job."""
    if isinstance(value, bytes) or typed_json.is_json(value):
        payload = value
    else:  # only a workflow reads it, and that knows the notation of zones
        payload = typed_json.encode_as_own_type(value, exact_times=True)
    data, content_type = encode_payload(payload)
    content_type = content_type or "application/octet-stream"
    headers = None
    return Effect("workflow.signal", (queue, name, data, content_type, headers, run))
