"""Pass the payload of an event to a hook's second parameter, as the type of its annotation.

For `def on_order(context, order: Order)`, `call_hook` finds the parameter once, caches it on the
function, and decodes each payload as an `Order`. A batch hook gets a list. A hook on keys
(`@hook(keys=PREFIX)`) gets a `Change` with the key's new and old value. `validate_hook` checks the
signature when the module is loaded, and `encode_for_hook` encodes for that parameter.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from inspect import Parameter
from typing import Any, Final

from tremula.events.event import KV_WRITE_COMMITTED, SYSTEM_TOPICS
from tremula.events.key_changes import KeyChange
from tremula.jobs.definition import definition_of
from tremula.jobs.options import JSON, as_json
from tremula.jobs.parameters import is_decorated, is_required
from tremula.runtime.api.change import Change
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import Refused
from tremula.runtime.api.marks import MARK, Mark
from tremula.runtime.api.value_types import ValueType
from tremula.runtime.calls.logs import log
from tremula.runtime.tasks.callables import validate_callable
from tremula.values import typed_json, zoned_json
from tremula.values.signatures import signature_of
from tremula.values.typed_json import hints
from tremula.values.typed_json.changes import warn_once
from tremula.values.typed_json.decoding import decode_complete
from tremula.values.typed_json.records import is_model, is_record
from tremula.values.typed_json.shapes import without_python_names

_WRITTEN: Final = SYSTEM_TOPICS[KV_WRITE_COMMITTED]
_CACHE: Final = "__tremula_payload__"


class PayloadType:
    """The annotation of one event's payload."""

    def __init__(self, hint: Any) -> None:
        kind, arguments = hints.resolve(hint)
        self._is_change = kind is Change
        self.takes_changes = kind in (Change, Any)
        if self._is_change:
            hint = arguments[0] if arguments else Any
        self._value = ValueType(hint)

    def encode(self, payload: object) -> tuple[object, str | None]:
        """Return a payload and a content type to publish, from which `decode` restores it."""
        if self._value.hint is Any and not isinstance(payload, str):
            return payload, None
        if isinstance(payload, str | bytes) and self._is_restored_raw(payload):
            return payload, None
        if isinstance(payload, bytes) or self._value.is_bytes:
            raise TypeError("either both the payload and the parameter must be bytes, or neither")
        data = typed_json.encode_as(payload, self._value.hint, typed_json.Severity.CONVERTED)
        return as_json(data), JSON

    def _is_restored_raw(self, payload: str | bytes) -> bool:
        """Without JSON, a parameter that also takes numbers would read "12" as 12."""
        body = payload.encode() if isinstance(payload, str) else payload
        try:
            return bool(self._value.decode(body) == payload)
        except TypeError, ValueError:
            return False

    def decode(self, delivery: Delivery) -> object:
        """Return the payload. A mismatch raises Refused, which prevents retries. Hot path."""
        event = delivery.event
        if delivery.is_change or self._is_change:
            return self._decode_change(delivery)
        if event.is_erased:
            raise Refused("the payload was erased")
        if event.topic == _WRITTEN and event.value is None:
            raise Refused("the event does not have the key's value: read it with context.store")
        try:
            if event.topic == _WRITTEN:
                return self._decode(delivery)
            return without_python_names(self._decode, delivery)
        except Exception as error:  # the validators of models may raise anything
            refused = Refused(f"the payload does not fit the function: {error}")
            refused.is_invalid_payload = True
            raise refused from None

    def _decode(self, delivery: Delivery) -> object:
        event = delivery.event
        body = event.value if event.is_system else event.payload
        if body is not None and self._value.is_bytes:
            return body
        if body is None or not (event.is_system or event.content_type is None):
            return decode_complete(delivery.content(), self._value.hint, body)
        return self._value.decode_stored(body) if event.is_system else self._value.decode(body)

    def _decode_change(self, delivery: Delivery) -> Change[object]:
        if not (delivery.is_change and self.takes_changes):
            raise Refused("a parameter of the type Change and the option `keys` need each other")
        change = KeyChange.of(delivery.event.data)
        new = old = None
        is_old_unknown = change.is_old_unknown
        if change.value is not None:
            try:
                new = self._value.decode_stored(change.value)
            except Exception as error:  # the validators of models may raise anything
                raise Refused(f"the value does not fit the function: {error}") from None
        if change.old_value is not None:
            try:
                old = self._value.decode_stored(change.old_value)
            except Exception as error:  # not refused, or no write could repair the key
                is_old_unknown = True
                if not change.failures:
                    log.warning(
                        "change.old of %r is None, because the previous value does not fit: %s",
                        delivery.order_key,
                        error,
                    )
        return Change(delivery.order_key, new, old, change.revision, change.reason, is_old_unknown)


class PayloadParameter:
    """The parameter of a hook that gets the payload, or the list of a batch's payloads."""

    def __init__(self, function: Callable[..., Any], parameter: Parameter) -> None:
        """Raises TypeError if its annotation cannot be resolved."""
        self._parameter = parameter
        hint = typed_json.annotation(function, parameter.name)
        self.single = PayloadType(hint)
        self._item: PayloadType | None = None
        kind, arguments = hints.resolve(hint)
        if kind in (list, Sequence, Iterable, Any):
            self._item = PayloadType(arguments[0] if arguments else Any)

    def item_type(self) -> PayloadType:
        """Return the type of each payload of a batch. Raises TypeError."""
        if self._item is None:
            raise TypeError(
                f'with batch_max, "{self._parameter.name}" gets a list: annotate it as list[...]'
            )
        return self._item

    def takes_changes(self, *, is_batch: bool) -> bool:
        """Return whether a hook on keys can have this parameter. Raises TypeError."""
        return (self.item_type() if is_batch else self.single).takes_changes

    def call(self, function: Callable[..., Any], context: HookContext) -> object:
        """Call the function with its context and the decoded payload. Hot path."""
        payload: Any
        if context.is_batch:
            payload = list(map(self.item_type().decode, context.deliveries))
        else:
            (delivery,) = context.deliveries
            payload = self.single.decode(delivery)
        if context.deliveries[0].is_change:
            context.usage.changes = (*payload,) if context.is_batch else (payload,)
        if self._parameter.kind is Parameter.KEYWORD_ONLY:
            return function(context, **{self._parameter.name: payload})
        return function(context, payload)


def call_hook(function: Callable[..., Any], context: HookContext) -> object:
    """Call a function with `@hook`, with the payload if it takes one. Hot path."""
    parameter = _cached_parameter(function)
    return function(context) if parameter is None else parameter.call(function, context)


def encode_for_hook(function: Callable[..., Any], payload: object) -> tuple[object, str | None]:
    """Return a payload and its content type. Raises TypeError or ValueError if it does not fit."""
    parameter = _cached_parameter(function)
    if parameter is not None:
        return parameter.single.encode(payload)
    for second in _parameters(function)[1:2]:
        if payload is not None and second.default is not Parameter.empty:
            raise TypeError(f'"{second.name}" would keep its default: remove that default')
    return payload, None


def encode_with_zones(function: Callable[..., Any], payload: object) -> str | None:
    """Return a payload as JSON, if that gives the function zones which `publish` leaves out."""
    if isinstance(payload, bytes) or is_record(payload) or typed_json.is_json(payload):
        return None
    try:
        text, _ = encode_for_hook(function, payload)
    except TypeError, ValueError:  # the hook decides whether the payload fits
        return None
    return text if isinstance(text, str) and zoned_json.has_suffix(text) else None


def _cached_parameter(function: Callable[..., Any]) -> PayloadParameter | None:
    owner, parameter = getattr(function, _CACHE, (None, None))
    if owner is not function:  # a wrapper may have copied the attribute
        parameter = _find_parameter(function)
        with suppress(AttributeError):  # a bound method has no attributes of its own
            setattr(function, _CACHE, (function, parameter))
    return parameter


def validate_hook(function: Callable[..., Any], batch_max: object = None) -> str | None:
    """Return why a function with `@hook` cannot be called with an event, or None."""
    definition = definition_of(function)
    if definition is not None and (definition.arguments or is_decorated(function)):
        return None  # the submitter or the decorator supplies the other parameters
    is_batch = isinstance(batch_max, int) and batch_max > 1
    try:
        parameter = _find_parameter(function)
        takes_changes = parameter is None or parameter.takes_changes(is_batch=is_batch)
    except Exception as error:  # an annotation is an arbitrary expression
        return f"cannot get its payload: {error}"
    if not takes_changes and "keys" in getattr(getattr(function, MARK, None), "options", ()):
        return "gets the changes of keys: annotate its parameter as Change[...]"
    if problem := _reset_problem(getattr(function, MARK, None)):
        return f"has an on_reset that {problem}"
    if parameter is None and not _takes_only_a_context(function):
        return "takes no event: a handler has one argument, the context, or also the payload"
    if parameter is None and definition is None and not is_decorated(function):
        _report_unfilled(function)
    return None


def _reset_problem(mark: Mark | None) -> str | None:
    if mark is None or "on_reset" not in mark.options:
        return None
    if mark.on_reset is None or not _takes_only_a_context(mark.on_reset):
        return "is not a function with one argument, the context"
    return validate_callable(mark.on_reset)


def missing_context(function: Callable[..., Any]) -> str | None:
    """Return a message if a hook's first parameter is annotated as a payload."""
    parameters = _parameters(function)
    is_plain = definition_of(function) is None and not is_decorated(function)
    if parameters and is_plain and _is_record(function, parameters[0]):
        return f'would get the context as "{parameters[0].name}": add a first parameter for that'
    return None


def _report_unfilled(function: Callable[..., Any]) -> None:
    """Warn of what looks like an optional payload. Filling it would change existing hooks."""
    for second in _parameters(function)[1:2]:
        is_positional = second.kind is not Parameter.KEYWORD_ONLY
        if is_positional and (second.default is None or _is_record(function, second)):
            warn_once(
                f"the hook {getattr(function, '__name__', function)} does not get the payload as"
                f' "{second.name}": remove its default, or make it keyword-only if that is intended'
            )


def _is_record(function: Callable[..., Any], parameter: Parameter) -> bool:
    try:
        allowed = hints.alternatives(typed_json.annotation(function, parameter.name))
    except Exception:  # nothing else needs this annotation, so it may be anything
        return False
    classes = [kind for kind, _ in allowed if isinstance(kind, type)]
    if any(issubclass(kind, HookContext) for kind in classes):
        return False
    return any(
        is_dataclass(kind) or is_model(kind) or hints.is_typed_dict(kind) for kind in classes
    )


def _takes_only_a_context(function: Callable[..., Any]) -> bool:
    try:
        signature_of(function).bind(None)
    except TypeError:
        return False
    except ValueError:
        pass  # some callables have no signature
    return True


def _find_parameter(function: Callable[..., Any]) -> PayloadParameter | None:
    """Return the parameter for the payload: the only required one after the context.

    A parameter with a default keeps it, so that a publisher cannot replace it.
    """
    required = list(filter(is_required, _parameters(function)[1:]))
    if len(required) != 1 or definition_of(function) is not None:
        return None
    return PayloadParameter(function, required[0])


def _parameters(function: Callable[..., Any]) -> list[Parameter]:
    try:
        return list(signature_of(function).parameters.values())
    except TypeError, ValueError:  # it has no signature
        return []
