"""Convert typed values to JSON data and back.

The data never names a class. The reader's annotation alone decides what is constructed.
"""

import base64
import dataclasses
import inspect
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict
from uuid import UUID

_CONVERTED: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    bytes: (lambda data: base64.b64encode(data).decode(), partial(base64.b64decode, validate=True)),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    time: (time.isoformat, time.fromisoformat),
    timedelta: (timedelta.total_seconds, lambda seconds: timedelta(seconds=seconds)),
    Decimal: (str, lambda number: Decimal(str(number))),
    UUID: (str, lambda text: UUID(str(text))),
}
_CONTAINERS: Final[dict[type, Any]] = {kind: kind for kind in (list, tuple, set, frozenset)}
_CONTAINERS.update(dict.fromkeys((Sequence, Collection, Iterable), list))
_SCALARS: Final = (NoneType, bool, int, float, str)
_fields_of: Final = lru_cache(256)(get_type_hints)


def annotation(function: Any, name: str) -> Any:
    """Return the type of a parameter or of "return", or Any. Raises TypeError if it is unknown."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    function = inspect.unwrap(function)
    function = function if inspect.isroutine(function) else function.__call__
    # Only this one is resolved, because the others may name classes that are not imported.
    only = {name: getattr(function, "__annotations__", {}).get(name, Any)}
    if isinstance(only[name], type):
        return only[name]
    try:
        scope = getattr(function, "__globals__", {})
        return get_type_hints(SimpleNamespace(__annotations__=only), scope)[name]
    except NameError as error:
        where = f"the annotations of {function.__name__}"
        raise TypeError(f"{error} in {where}: import or define it at module level") from None


def encode(value: Any) -> Any:
    """Return a value as JSON data. Raises TypeError."""
    if isinstance(value, Enum):
        return encode(value.value)
    if isinstance(value, _SCALARS):
        return value
    if hasattr(type(value), "model_dump"):
        return value.model_dump(mode="json", by_alias=True, round_trip=True)
    if dataclasses.is_dataclass(value):
        return encode(_parts(value))
    if isinstance(value, Mapping):
        return {encode(key): encode(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [encode(item) for item in value]
    for kind, (convert, _) in _CONVERTED.items():
        if isinstance(value, kind):
            return convert(value)
    raise TypeError(f"{type(value).__name__} is not JSON data, a dataclass or a pydantic model")


def decode(data: Any, hint: Any) -> Any:
    """Return JSON data as a value of a type. Raises TypeError, ValueError or ArithmeticError."""
    kind, arguments = get_origin(hint) or hint, get_args(hint)
    if kind in (Any, object) or (type(data) is kind and not arguments):
        return data
    if kind in (Union, UnionType):
        for each in sorted(arguments, key=partial(_distance, data)):
            with suppress(TypeError, ValueError, ArithmeticError):
                return decode(data, each)
    elif kind is Literal:
        for each in arguments:
            if encode(each) == data:
                return each
    elif not isinstance(kind, type):  # a NewType, an alias or a type variable
        return decode(data, getattr(kind, "__supertype__", getattr(kind, "__value__", Any)))
    elif hasattr(kind, "model_validate_json"):
        return kind.model_validate_json(json.dumps(data))
    elif kind in _CONVERTED:
        return _CONVERTED[kind][1](data)
    elif issubclass(kind, Enum) or (kind is float and type(data) is int):
        return kind(data)
    elif isinstance(data, dict) and (dataclasses.is_dataclass(kind) or issubclass(kind, Mapping)):
        return _decode_object(data, kind, arguments)
    elif isinstance(data, list) and issubclass(kind, tuple) and arguments[1:] != (...,):
        hints = _field_types(kind, arguments).values() or arguments or [Any] * len(data)
        return getattr(kind, "_make", tuple)(
            decode(*each) for each in zip(data, hints, strict=True)
        )
    elif isinstance(data, list) and kind in _CONTAINERS:
        items = [decode(item, arguments[0] if arguments else Any) for item in data]
        return _CONTAINERS[kind](items)
    expected = hint if arguments else kind.__name__
    raise TypeError(f"expected {expected}, got {type(data).__name__}")


def check_restored(value: Any, restored: Any) -> None:
    """Raise TypeError if decoding has not restored a value, such as an instance of a subclass.

    Parts without an annotation may become JSON data, and containers may change their type.
    """
    name, found = type(value).__name__, type(restored)
    is_typed = isinstance(value, bytes) or (_is_record(value) and _is_record(restored))
    # By name, because each simulated node has its own copy of a class.
    if is_typed and name not in [base.__name__ for base in found.__mro__]:
        raise TypeError(
            f"{name} would be read as {found.__name__}: annotate its exact type, and give similar"
            " classes of a union a Literal field"
        )
    if hasattr(value, "get_secret_value") and value != restored:
        raise TypeError(f"pydantic masks a {name}: read the secret in the step that uses it")
    parts = _parts(restored)
    for key, part in _parts(value).items():
        if key in parts and type(part) not in _SCALARS:
            check_restored(part, parts[key])


def _is_record(value: Any) -> bool:
    is_named = hasattr(value, "_fields") or hasattr(type(value), "model_dump")
    return is_named or dataclasses.is_dataclass(value) or isinstance(value, Enum)


def _parts(value: Any) -> Mapping[Any, Any]:
    """Return the fields or items of a value."""
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if hasattr(type(value), "model_dump"):
        return {name: item for name, item in vars(value).items() if item is not None}
    return value if isinstance(value, Mapping) else {}


def _distance(data: Any, hint: Any) -> int:
    """Rank the members of a union: the exact type, then dataclasses by how their fields differ."""
    if isinstance(data, dict) and dataclasses.is_dataclass(hint):
        return len(data.keys() ^ {each.name for each in dataclasses.fields(hint)})
    if isinstance(data, dict) and hasattr(hint, "model_fields"):
        return len(data.keys() ^ hint.model_fields.keys())
    return 2 if hint is datetime else int(type(data) is not hint)  # it would accept a date too


def _field_types(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotations of a class, with the arguments of a generic one filled in."""
    bound = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))

    def fill(hint: Any) -> Any:
        if variables := get_origin(hint) and getattr(hint, "__parameters__", ()):
            return hint[tuple(map(fill, variables))]
        return bound.get(hint, hint)

    hints = _fields_of(kind)
    for base in filter(get_origin, getattr(kind, "__orig_bases__", ())):  # as in class A(B[int])
        declared = _fields_of(get_origin(base))
        inherited = _field_types(get_origin(base), get_args(base))
        hints = hints | {
            name: inherited[name] for name in declared if hints[name] == declared[name]
        }
    return {name: fill(hint) for name, hint in hints.items()} if bound else hints


def _decode_key(key: str, hint: Any) -> Any:
    try:
        return decode(key, hint)
    except (TypeError, ValueError):
        return decode(json.loads(key), hint)  # JSON has turned a number into a string


def _decode_object(data: dict[str, Any], kind: Any, arguments: tuple[Any, ...]) -> Any:
    if not (dataclasses.is_dataclass(kind) or is_typeddict(kind)):
        keys, items = (*arguments, Any, Any)[:2]
        return {_decode_key(key, keys): decode(item, items) for key, item in data.items()}
    hints = _field_types(kind, arguments)
    given = {name: decode(item, hints.get(name, Any)) for name, item in data.items()}
    if is_typeddict(kind):
        return given
    # Unknown fields are ignored, so that a deploy can remove one.
    fields = [each for each in dataclasses.fields(kind) if each.name in given]
    value = kind(**{each.name: given[each.name] for each in fields if each.init})
    for each in fields:  # as they were stored, whatever `__post_init__` has made of them again
        object.__setattr__(value, each.name, given[each.name])
    return value
