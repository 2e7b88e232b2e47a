"""The effects that start and signal runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from types import CodeType
from typing import Any, Final, NamedTuple, Protocol, TypeVar, Unpack, overload

from tremula.effects import Effect, submit, without_defaults
from tremula.jobs.definition import definition_of
from tremula.jobs.functions import WORKFLOW, Submittable
from tremula.jobs.options import JobOptions, split_target
from tremula.jobs.payloads import encode_payload
from tremula.runtime.api.marks import MARK
from tremula.values import typed_json
from tremula.values.typed_json.changes import warn_once
from tremula.workflows.types import Workflow

Input = TypeVar("Input")
Result = TypeVar("Result")

UNIQUE: Final = "1d"
_CHILD_KEYWORDS: Final = {"input", "id", "headers", *JobOptions.__annotations__}


class Definition(NamedTuple):
    """A workflow function, with the options of its decorator."""

    function: Callable[..., Any]
    queue: str
    parameter: Parameter | None  # that takes the input
    deadline_ms: int | None
    strict_replay: bool


class _PlainFunction(Protocol):
    """Any function but a `Workflow`, whose input a type checker would otherwise not check."""

    @property
    def __code__(self) -> CodeType: ...


Target = Callable[..., Any] | str
"""A function with `@workflow` or `@job`, or "QUEUE/NAME"."""
TypedTarget = Workflow[Input, Result] | Submittable[[Input], Result] | Submittable[[], Result]
TargetWithoutInput = Workflow[None, Result] | Submittable[[], Result]
UntypedTarget = _PlainFunction | str


def address_of(target: Target) -> tuple[str, str]:
    """Return the queue and the name of a target's jobs."""
    if isinstance(target, str):
        return split_target(target)
    if job := definition_of(target):
        return job.queue, job.name
    mark = getattr(target, MARK, None)
    if mark is None or "queue" not in mark.options:
        raise TypeError(f'expected a function with @workflow or @job, or "QUEUE/NAME": {target!r}')
    return mark.options["queue"], mark.options.get("job") or mark.name or target.__name__


def unique_key_of(target: Target, run_id: str) -> str:
    if not (isinstance(run_id, str) and run_id):
        raise TypeError(f"the id of a run must be a non-empty string, got {run_id!r}")
    return f"{address_of(target)[1]}/{run_id}"


@overload
def start_workflow(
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
    input: object = None,
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect:
    """Start a run, unless the workflow has one with this `id`. The options are those of a job."""
    given = options if headers is None else {**options, "headers": headers}
    job = definition_of(target)
    if input is not None or job is None or not job.arguments.are_optional:
        return _submission(target, [input], {}, id, given)
    if job.arguments.is_none_ambiguous:
        warn_once(
            f'start_workflow takes None as no input, so "{job.name}" runs with its default: pass'
            " that value, or use submit to pass None"
        )
    return _submission(target, [], {}, id, given)


def start_child(target: Target, inputs: Sequence[object], keywords: Mapping[str, Any]) -> Effect:
    """Like `start_workflow`, but a job takes its arguments as in `submit`."""
    names: set[str] = set()
    if job := definition_of(target):
        names = job.arguments.keywords_after(inputs)
        if job.arguments.takes_any_keyword:
            names |= keywords.keys() - _CHILD_KEYWORDS
    arguments = {name: value for name, value in keywords.items() if name in names}
    options = {name: value for name, value in keywords.items() if name not in names}
    if "input" in options and not inputs:
        inputs = [options.pop("input")]
    run_id = options.pop("id", None)
    return _submission(target, inputs, arguments, run_id, options)


def start_item(target: Target, item: object, id: str | None, options: JobOptions) -> Effect:
    """Like `start_workflow`, but None is an input like any other, and never an omitted one."""
    return _submission(target, [item], {}, id, options)


def _submission(
    target: Target,
    inputs: Sequence[object],
    arguments: dict[str, Any],
    id: str | None,
    options: Any,
) -> Effect:
    if "queue" in options:
        raise TypeError(
            'there is no option "queue": pass function.using(queue=...) or "QUEUE/NAME"'
        )
    job = definition_of(target)
    if job is not None:
        job = job.using(**options)
    merged: Any = dict(options if job is None else job.options)
    if id is not None:
        merged["unique_key"] = unique_key_of(target, id)
        if "unique_ms" not in merged:
            merged.setdefault("unique", UNIQUE)
    payload: object
    if job is not None and job.arguments:
        payload = job.arguments.encode(inputs, arguments)
    elif len(inputs) > 1:
        raise TypeError("only a @job function takes several arguments: combine them in a dataclass")
    else:
        definition = None if job is None else getattr(job.function, WORKFLOW, None)
        payload = encode_input(definition, inputs[0] if inputs else None)
    queue, name = address_of(target)
    effect = submit(queue, name, payload, **merged)
    return effect if job is None else without_defaults(effect, job.overridden)


def encode_input(definition: Definition | None, input: object) -> object:
    """Return an input as a payload. Raises TypeError or ValueError if it would not be restored."""
    # JSON data is left to the worker, which keeps a run whose input does not fit.
    if isinstance(input, bytes) or typed_json.is_json(input):
        return input
    if definition is None or definition.parameter is None:
        return typed_json.encode_as_own_type(input)
    hint = typed_json.annotation(definition.function, definition.parameter.name)
    return typed_json.encode_as(input, hint, typed_json.Severity.CONVERTED)


def signal_workflow(target: Target, id: str, name: str, value: object = None) -> Effect:
    """Send a signal to the run with this `id`."""
    return signal_job(address_of(target)[0], unique_key_of(target, id), name, value)


def signal_job(queue: str, run: int | str, name: str, value: object) -> Effect:
    payload = encode_input(None, value)
    typed_json.report_lost_zones(value, payload, f'the signal "{name}"')
    data, content_type = encode_payload(payload)
    content_type = content_type or "application/octet-stream"
    return Effect("workflow.signal", (queue, name, data, content_type, None, run))
