"""Convert what a hook, a job, a step or a workflow returns to its stored form.

A function may return a result, effects (writes such as `put(...)` that commit with its completion),
or both as `WithEffects`. The rules differ by the kind of function:

- `hook_outcome` is for a hook without a result, and accepts only effects.
- `job_outcome` is for a job, whose result `encode_job_result` stores as JSON or bytes. If that
  fails, the job normally still succeeds, so that its work is not repeated; see `without_result`.
- `split` is for a step or a workflow, whose result `encode_result` stores as JSON. If that fails,
  so does the function, because the run needs the result to continue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, get_args, get_origin

from tremula.effects import Effect, WithEffects, are_effects, as_list
from tremula.jobs.definition import definition_of
from tremula.jobs.options import PARENT_HEADER, as_json
from tremula.jobs.states import DROPPED_RESULT_NOTE
from tremula.limits.events import RESULT_BYTES_MAX
from tremula.runtime.api.context import Log
from tremula.runtime.api.exceptions import GiveUp, Refused
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.tasks.callables import leaves
from tremula.values import typed_json
from tremula.values.hazards import HazardError

if TYPE_CHECKING:
    from tremula.runtime.calls.context import JobContext

_SCALARS: Final = (int, str, bool, float)


def hook_outcome(returned: object) -> Outcome:
    """Convert what a hook has returned, if that is not None. Raises TypeError. Hot path."""
    if isinstance(returned, Effect):
        return Succeeded((returned,))
    if not isinstance(returned, list | tuple):
        raise TypeError(
            f"the handler returned {type(returned).__name__}; None, or effects like publish(...) in"
            " a list, are expected. For the result of a call, add a return annotation"
        )
    for item in returned:
        if not isinstance(item, Effect):
            raise TypeError(
                f"the handler returned a list with {type(item).__name__} in it;"
                " only effects like publish(...) are expected"
            )
    return Succeeded(tuple(returned))


def job_outcome(function: Callable[..., Any], job: JobContext, returned: Any) -> Outcome:
    """Convert what a job has returned. Raises Refused."""
    effects: list[Effect] = []
    if isinstance(returned, WithEffects):
        effects = list(as_list(returned.effects))
        returned = returned.result
        if not are_effects(effects):
            raise Refused("the result cannot be stored: expected WithEffects(result, effects)")
    elif are_effects(returned) and returned:
        return Succeeded(tuple(as_list(returned)))
    try:
        return Succeeded(tuple(effects), result=encode_job_result(function, returned))
    except HazardError:
        raise
    except Exception as error:  # properties and serializers may raise anything
        if any(isinstance(value, Effect) for value in leaves(returned)):
            raise Refused(
                "effects inside a result are not applied: return only effects, or"
                " WithEffects(result, effects)"
            ) from None
        return without_result(job.event.headers, job.log, error, effects)


def result_type(function: object) -> Any:
    """Return the annotated type of a function's result, without any effects."""
    if isinstance(function, str):
        return Any
    if definition := definition_of(function):
        function = definition.function
    hint = typed_json.annotation(function, "return")
    return hint if hint is Any or hint in _SCALARS else _stored_type(hint)


def _stored_type(hint: Any) -> Any:
    """Unwrap `WithEffects[T]` and `Awaitable[T]` to `T`."""
    kind = get_origin(hint) or hint
    arguments = get_args(hint)
    if kind is WithEffects or hasattr(kind, "__await__"):
        return _stored_type(arguments[-1]) if arguments else Any
    for each in arguments:  # of a union
        if get_origin(each) is WithEffects:
            return _stored_type(each) | hint
    return hint


def split(returned: Any, hint: Any) -> tuple[str | None, list[Effect]]:
    """Return a result as JSON, and the effects. Raises GiveUp if they cannot be stored."""
    effects: list[Effect] = []
    if type(returned) in _SCALARS:
        return encode_result(returned, hint), effects
    if isinstance(returned, WithEffects):
        effects = list(as_list(returned.effects))
        returned = returned.result
        if not are_effects(effects):
            raise GiveUp("the result cannot be stored: expected WithEffects(result, effects)")
    elif are_effects(returned) and returned:
        return None, list(as_list(returned))
    if returned is None:
        return None, effects
    return encode_result(returned, hint), effects


def encode_result(returned: Any, hint: Any) -> str:
    """Return the result of a step or a child as JSON. Raises GiveUp if it cannot be stored."""
    try:
        return limited_json(typed_json.encode_result(returned, hint))
    except (TypeError, ValueError) as error:
        raise GiveUp(f"the result cannot be stored: {error}") from None


def encode_job_result(function: Callable[..., Any], returned: object) -> str | bytes | None:
    """Return a job's result as JSON or bytes. Raises TypeError or ValueError."""
    if returned is None:
        return None
    if type(returned) is list and not returned and _returns_effects(function):
        return None
    if isinstance(returned, bytes | bytearray | memoryview):
        _check_size(bytes(returned))
        return bytes(returned)
    definition = definition_of(function)
    if definition is None or not definition.arguments.is_typed:  # it may be annotated loosely
        with suppress(TypeError):
            return limited_json(returned)
    return limited_json(typed_json.encode_result(returned, known_result_type(function)))


def known_result_type(function: Callable[..., Any]) -> Any:
    try:
        return result_type(function)
    except Exception:  # an annotation that only type checkers can resolve, so no reader uses it
        return Any


def _returns_effects(function: Callable[..., Any]) -> bool:
    hint = known_result_type(function)
    return list[Effect] in (hint, *get_args(hint))


def limited_json(data: object, bytes_max: int = RESULT_BYTES_MAX) -> str:
    """Return data as JSON. Raises ValueError if it is too large for a result."""
    text = str(data) if type(data) is int else as_json(data)
    _check_size(text.encode(), bytes_max)
    return text


def _check_size(result: bytes, bytes_max: int = RESULT_BYTES_MAX) -> None:
    if len(result) > bytes_max:
        raise ValueError(f"{len(result)} bytes, at most {bytes_max}: put it under a key")


def without_result(
    headers: Mapping[str, str], log: Log, reason: object, effects: Sequence[Effect] = ()
) -> Succeeded | Failed:
    """Return the outcome of a job whose result cannot be stored. Its work must not be repeated."""
    # The child of a workflow must fail, or its parent would continue with None as the result.
    if PARENT_HEADER in headers:
        text = error_text(f"the result cannot be stored: {reason}")
        return Failed(text, final=True, cause=Refused(text))
    log.error(error_text(f"{DROPPED_RESULT_NOTE}{reason}"))
    return Succeeded(tuple(effects))
