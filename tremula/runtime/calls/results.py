"""Convert what a job, a step or a workflow returns to its stored form."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, get_args, get_origin

from tremula.effects import Effect, WithEffects, are_effects, as_list
from tremula.jobs.definition import definition_of
from tremula.jobs.options import PARENT_HEADER, as_json
from tremula.jobs.states import DROPPED_RESULT_NOTE
from tremula.limits.events import RESULT_BYTES_MAX
from tremula.runtime.api.context import Log
from tremula.runtime.api.exceptions import GiveUp, Refused
from tremula.runtime.calls.outcomes import Completed, Failed
from tremula.runtime.calls.tracebacks import error_text
from tremula.values import typed_json

_SCALARS: Final = (int, str, bool, float)
_TOLERATED: Final = typed_json.Severity.LOST  # the work is done, and a refusal would lose all of it


def result_type(function: object) -> Any:
    """Return the annotated type of a function's result, without any effects."""
    if isinstance(function, str):
        return Any
    if definition := definition_of(function):
        function = definition.function
    hint = typed_json.annotation(function, "return")
    return hint if hint is Any or hint in _SCALARS else _stored_type(hint)


def _stored_type(hint: Any) -> Any:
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
        return limited_json(typed_json.encode_as(returned, hint, _TOLERATED))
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
    return limited_json(typed_json.encode_as(returned, _known_result_type(function), _TOLERATED))


def _known_result_type(function: Callable[..., Any]) -> Any:
    try:
        return result_type(function)
    except Exception:  # an annotation that only type checkers can resolve, so no reader uses it
        return Any


def _returns_effects(function: Callable[..., Any]) -> bool:
    hint = _known_result_type(function)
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
) -> Completed | Failed:
    """Return the outcome of a job whose result cannot be stored. Its work must not be repeated."""
    if PARENT_HEADER in headers:  # the run would continue with None
        text = error_text(f"the result cannot be stored: {reason}")
        return Failed(text, is_final=True, cause=Refused(text))
    log.error(error_text(f"{DROPPED_RESULT_NOTE}{reason}"))
    return Completed(effects=effects)
