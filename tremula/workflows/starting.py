"""The effects that start and signal runs."""

from __future__ import annotations

import json
from collections.abc import Callable
from inspect import Parameter
from typing import Any, Final, Unpack, get_args, get_origin

from tremula.effects import Effect, submit
from tremula.handlers.decorators import MARK
from tremula.jobs.options import JobOptions, as_json, encode_payload, split_target
from tremula.values import typed_json
from tremula.workflows.types import WithEffects

Target = Callable[..., Any] | str
"""A function with `@workflow` or `@job`, or "QUEUE/NAME"."""

UNIQUE: Final = "1d"


def address_of(target: Target) -> tuple[str, str]:
    """Return the queue and the name of a target's jobs."""
    if isinstance(target, str):
        return split_target(target)
    mark = getattr(target, MARK, None)
    if mark is None or "queue" not in mark.options:
        raise TypeError(f'expected a function with @workflow or @job, or "QUEUE/NAME": {target!r}')
    return mark.options["queue"], mark.options.get("job") or mark.name or target.__name__


def result_type(function: Target) -> Any:
    """Return the annotated type of a function's result, without any effects."""
    return Any if isinstance(function, str) else _stored(typed_json.annotation(function, "return"))


def _stored(hint: Any) -> Any:
    kind, arguments = get_origin(hint) or hint, get_args(hint)
    if kind is WithEffects or hasattr(kind, "__await__"):
        return _stored(arguments[-1]) if arguments else Any
    for each in arguments:  # of a union
        if get_origin(each) is WithEffects:
            return _stored(each) | hint
    return hint


def unique_key_of(target: Target, run_id: str) -> str:
    if not (isinstance(run_id, str) and run_id):
        raise TypeError(f"the id of a run must be a non-empty string, got {run_id!r}")
    return f"{address_of(target)[1]}/{run_id}"


def start_workflow(
    target: Target,
    input: object = None,
    *,
    id: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect:
    """Start a run, unless the workflow has one with this `id`. The options are those of a job."""
    if id is not None:
        options["unique_key"] = unique_key_of(target, id)
        if "unique_ms" not in options:
            options.setdefault("unique", UNIQUE)
    payload = encode_input(target, getattr(target, "__tremula_input__", None), input)
    return submit(*address_of(target), payload, headers=headers, **options)


def encode_input(function: Target, parameter: Parameter | None, input: object) -> object:
    """Return an input as a payload. Raises TypeError if the parameter would not restore it."""
    payload = _payload(input)
    # JSON data is left to the worker, which keeps a run whose input does not fit.
    if parameter and parameter.annotation is not parameter.empty and payload != input:
        hint = typed_json.annotation(function, parameter.name)
        typed_json.check_restored(input, typed_json.decode(json.loads(as_json(payload)), hint))
    return payload


def signal_workflow(target: Target, id: str, name: str, value: object = None) -> Effect:
    """Send a signal to the run with this `id`."""
    return signal_job(address_of(target)[0], unique_key_of(target, id), name, value)


def signal_job(queue: str, run: int | str, name: str, value: object) -> Effect:
    data, content_type = encode_payload(_payload(value))
    content_type = content_type or "application/octet-stream"
    return Effect("workflow.signal", (queue, name, data, content_type, None, run))


def _payload(value: object) -> object:
    return value if isinstance(value, bytes) else typed_json.encode(value)
