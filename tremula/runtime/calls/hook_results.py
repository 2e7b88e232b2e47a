"""Convert the result of a hook for its caller, and back.

A hook normally returns effects: writes that commit with the event's completion. If a client has
invoked it with `client.call`, it may also return a result, or refuse with `Decline`. Either becomes
one more effect, FINISH_CALL, so the caller gets its response only if the hook's writes commit.

The process that runs the hook uses `outcome_of` and `refusal_of`. The client uses `target_of` and
`decode_result`.
"""

from collections.abc import Callable
from functools import lru_cache
from types import NoneType
from typing import Any, Final, get_args

from tremula.effects import Effect, WithEffects, are_effects, as_list
from tremula.events import calls
from tremula.events.topics import Pattern, validate_topic
from tremula.jobs.options import JSON
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import Decline, Refused
from tremula.runtime.api.marks import address_of
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.calls.results import hook_outcome, known_result_type, limited_json
from tremula.runtime.tasks.callables import SCALARS, errors_in, leaves
from tremula.values import typed_json, zoned_json
from tremula.values.typed_json import hints

_FUNCTIONS_CACHED_MAX: Final = 1_024


def outcome_of(function: Callable[..., Any], delivery: Delivery, returned: object) -> Outcome:
    """Convert what a hook has returned, if that is not None. Raises TypeError or Refused."""
    effects: tuple[Effect, ...] = ()
    if isinstance(returned, WithEffects):
        effects = tuple(as_list(returned.effects))
        returned = returned.result
        if not are_effects(effects):
            raise TypeError("the handler returned WithEffects with something other than effects")
    elif isinstance(returned, Effect) or not _is_result(function, delivery, returned):
        return hook_outcome(returned)
    if type(returned) not in SCALARS and any(isinstance(each, Effect) for each in leaves(returned)):
        raise TypeError("effects inside a result are not applied: use WithEffects(result, effects)")
    if not delivery.is_call:
        return Succeeded(effects)
    try:
        body, content_type = _encode(returned, _declared_type(function))
    except Exception as error:  # properties and serializers may raise anything
        raise Refused(f"the result cannot be sent: {error}") from None
    return Succeeded((*effects, _finish(delivery, calls.RETURNED, body, content_type)))


def _is_result(function: Callable[..., Any], delivery: Delivery, returned: object) -> bool:
    """Return whether a value is meant as a result. Otherwise it must consist of effects.

    Without a caller, a result needs a return annotation, so that a mistake like `return "key", 1`
    is reported.
    """
    # In a veto rule, `return False` must be an error, because a success would allow the request.
    if delivery.is_proposed:
        return False
    if isinstance(returned, list | tuple) and any(isinstance(each, Effect) for each in returned):
        return False
    if not are_effects(returned):
        is_expected = delivery.is_call or delivery.is_reset  # as in `lambda _: redis.flushdb()`
        return is_expected or _declared_type(function) not in (Any, object, NoneType)
    # Only an empty list or tuple gets here, and could be either.
    return delivery.is_call and _declared_type(function) is not NoneType


def refusal_of(delivery: Delivery, failure: Failed) -> Effect | None:
    """Return the effect that ends a call, if the failure is the caller's and not the hook's."""
    errors = [] if failure.cause is None else list(errors_in(failure.cause))
    match errors:
        case [Refused(is_invalid_payload=True)]:
            return _finish(delivery, calls.INVALID_PAYLOAD, failure.error.encode(), None)
        case [Decline() as first, *others] if all(isinstance(each, Decline) for each in others):
            try:
                body, content_type = _encode([first.reason, first.details], Any)
            except Exception as error:  # as for a result
                problem = f"the details of Decline cannot be sent: {error!r}"
                return _finish(delivery, calls.FAILED, problem.encode(), None)
            return _finish(delivery, calls.DECLINED, body, content_type)
    return None


def _finish(delivery: Delivery, status: str, body: bytes, content_type: str | None) -> Effect:
    return Effect(calls.FINISH_CALL, (delivery.revision, status, body, content_type))


def _encode(value: object, hint: Any) -> tuple[bytes, str | None]:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value), None
    data = typed_json.encode_result(value, hint)
    return limited_json(data).encode(), JSON


@lru_cache(_FUNCTIONS_CACHED_MAX)
def _declared_type(function: Callable[..., Any]) -> Any:
    """Return the type of a function's result, which is NoneType if it declares only effects."""
    hint = known_result_type(function)
    for kind, arguments in hints.alternatives(hint):
        if kind is not NoneType and not any(map(_has_effect, (kind, *arguments))):
            return hint
    return NoneType


def _has_effect(hint: Any) -> bool:
    return hint is Effect or any(map(_has_effect, get_args(hint)))


@lru_cache(_FUNCTIONS_CACHED_MAX)
def target_of(function: Callable[..., Any], topic: str | None) -> tuple[str, str, Any]:
    """Return the handler, topic and result type for calling a function. Raises TypeError."""
    handler, pattern = address_of(function)
    topic = pattern if topic is None else topic
    if validate_topic(topic) or not Pattern(pattern).matches(topic):
        raise TypeError(f'specify a topic that matches the function\'s pattern "{pattern}"')
    return handler, topic, _declared_type(function)


def decode_result(body: bytes, hint: Any) -> Any:
    """Decode a result for the caller. A mismatch raises ValueError, but the call has committed."""
    data = zoned_json.loads(body)
    try:
        return None if data is None else typed_json.decode_result(data, hint, body)
    except (TypeError, ValueError) as error:
        raise ValueError(f"the call has committed, but its result does not fit: {error}") from None
