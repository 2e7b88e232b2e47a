"""Construct a value from JSON data and an annotation.

`decode` descends through the data and the annotation together. It tries the members of a union in
the order of their likely fit. For a class, `_decode_class` chooses by its kind: a parser for times
and other scalars, pydantic for a model, and recursion for a dataclass or a container.
"""

import base64
import dataclasses
import json
from collections import abc, defaultdict
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import partial
from pathlib import PurePath
from typing import Any, Final, Literal
from uuid import UUID

from tremula.values.typed_json import hints, models, numbers, times
from tremula.values.typed_json.encoding import COLLECTIONS, encode
from tremula.values.typed_json.records import is_model
from tremula.values.typed_json.shapes import ClassSchema, Shape, schema_of
from tremula.values.zoned_json import PlainTime

_MISMATCH: Final = (TypeError, ValueError, ArithmeticError)
_PARSERS: Final[dict[type, abc.Callable[[Any], Any]]] = {
    bytes: partial(base64.b64decode, validate=True),
    datetime: partial(times.parse_moment, datetime),
    date: date.fromisoformat,
    time: partial(times.parse_moment, time),
    timedelta: times.parse_timedelta,
    Decimal: lambda number: Decimal(numbers.as_written(number)),
    UUID: lambda text: UUID(str(text)),
}
_CONCRETE: Final[dict[Any, type]] = {
    abc.Iterable: list,
    abc.Collection: list,
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Set: set,
    abc.MutableSet: set,
    abc.Mapping: dict,
    abc.MutableMapping: dict,
}
_DEFAULT_FACTORIES: Final = (*COLLECTIONS, dict, bool, int, float, str, Decimal)
REQUIRES_KEYS: Final = ContextVar("requires_keys", default=False)
# That of the pydantic class being decoded, whose aliases also apply to plain dataclasses in it.
_SCHEMA: Final[ContextVar[ClassSchema | None]] = ContextVar("schema", default=None)

RecordObserver = abc.Callable[[Any, Any, Shape | None], None]
ON_RECORD: Final[ContextVar[RecordObserver | None]] = ContextVar("on_record", default=None)
"""Gets each new dataclass and outermost model, its data, and any aliases."""


class _InvalidNumber(ValueError, InvalidOperation, OverflowError):
    """Programs catch it as ValueError, or as the error of Decimal or timedelta."""


def decode(data: Any, hint: Any) -> Any:
    """Return JSON data as a value of a type. Raises TypeError, ValueError or ArithmeticError."""
    if type(data) is hint or hint is Any:
        return data
    kind, arguments = hints.resolve(hint)
    detail = ""  # why the closest member of a union does not fit, which may name a field
    if kind in hints.UNIONS:
        members = sorted(arguments, key=partial(_distance, data))
        for index, member in enumerate(members, 1):
            others = [each for each in members[index:] if each is not type(None)]
            if others and isinstance(data, dict | list) and models.may_fall_back(data, member):
                for rival in models.Translator().rivals(data, member, others):
                    with suppress(*models.REJECTIONS):
                        return decode(data, rival)
            try:
                return decode(data, member)
            except hints.UnknownName:  # this member may be the right one
                raise
            except _MISMATCH as error:
                if not detail and member is not type(None) and isinstance(data, dict | list):
                    detail = f": {error}"
    elif kind is Literal:
        matches = [each for each in arguments if encode(each) == data]
        if matches:
            return min(matches, key=lambda each: type(each) is not type(data))  # 1 equals True
    else:
        return _decode_class(data, _CONCRETE.get(kind, kind), arguments)
    raise TypeError(f"expected {hint}, got {type(data).__name__}{detail}")


def decode_complete(data: Any, hint: Any, body: bytes | None = None) -> Any:
    """Like `decode`, but a TypedDict needs its required keys. Stored jobs may lack them.

    With `body`, the JSON from which the data was parsed, a Decimal gets all digits of a number.
    """
    if type(data) is hint or hint is Any:
        return data
    token = REQUIRES_KEYS.set(True)
    document = numbers.DOCUMENT.set(None if body is None else numbers.Document(body, data))
    try:
        return decode(data, hint)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    finally:
        numbers.DOCUMENT.reset(document)
        REQUIRES_KEYS.reset(token)


def _decode_class(data: Any, kind: Any, arguments: tuple[Any, ...]) -> Any:
    if kind is Any or (type(data) is kind and not arguments):
        return data
    if kind in _PARSERS:
        try:
            return _PARSERS[kind](data)
        except ArithmeticError:  # that of Decimal has no message
            raise _InvalidNumber(f"not a valid {kind.__name__}") from None
    if is_model(kind) and not isinstance(data, bytes):
        return _observed(models.validate(data, kind), data, None)
    if issubclass(kind, Enum):
        return _decode_enum(data, kind)
    if isinstance(data, dict) and dataclasses.is_dataclass(kind):
        return _decode_dataclass(data, kind, arguments)
    if isinstance(data, dict) and issubclass(kind, abc.Mapping):
        return _decode_mapping(data, kind, arguments)
    if isinstance(data, list) and issubclass(kind, COLLECTIONS):
        return _decode_collection(data, kind, arguments)
    if isinstance(data, str) and issubclass(kind, PurePath):
        return kind(data)
    if type(data) is PlainTime:
        if kind is str:
            return data  # so that it keeps its zone if it is passed on
        data = str(data)
    if kind is float and type(data) is int:
        return numbers.as_float(data)
    if kind is not bool and issubclass(kind, type(data)):
        return kind(data)
    raise TypeError(f"expected {kind.__name__}, got {type(data).__name__}")


def _distance(data: Any, hint: Any) -> float:
    """Estimate how badly data fits a member of a union. The lowest is tried first.

    The exact type has 0, and a dataclass or a model has the number of missing or extra fields.
    """
    if type(data) is hint:
        return 0
    if isinstance(data, dict) and dataclasses.is_dataclass(hint):
        distance = len(data.keys() ^ {each.name for each in dataclasses.fields(hint)})
        if distance and "__pydantic_core_schema__" in vars(hint):
            shape = schema_of(hint).root
            return min(distance, shape.distance(data, shape.locate(data)) + 0.5)
        return distance
    if isinstance(data, dict) and hasattr(hint, "model_fields"):
        shape = schema_of(hint).root
        fields = hint.model_fields
        stored = {field.serialization_alias or name for name, field in fields.items()}
        # A name that pydantic does not read loses against a class that has it.
        penalty = 0.5 if (data.keys() & fields) - shape.read_names else 0
        return min(len(data.keys() ^ stored), len(data.keys() ^ fields) + penalty)
    return 2 if hint is datetime else 1  # it would accept a date too


def _decode_enum(data: Any, kind: type[Enum]) -> Enum:
    try:
        return kind(data)
    except ValueError:
        for member in kind:  # its value may be a tuple or a date, for example
            if encode(member) == data:
                return member
        raise


def _decode_fields(data: dict[str, Any], kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    declared = hints.field_hints(kind, arguments)
    fields = {}
    for name, item in data.items():
        try:
            fields[name] = decode(item, declared.get(name, Any))
        except _MISMATCH as error:
            error.args = (f'field "{name}": {error}',)  # callers may catch its class
            raise
    return fields


def _decode_dataclass(data: dict[str, Any], kind: Any, arguments: tuple[Any, ...]) -> Any:
    is_pydantic = "__pydantic_core_schema__" in vars(kind)
    schema = schema_of(kind) if is_pydantic else _SCHEMA.get()
    shape = schema.of_record(kind) if schema else None
    if shape is None:
        given = _decode_fields(data, kind, arguments)
    else:
        token = _SCHEMA.set(schema)
        try:
            given = _decode_fields(models.dataclass_fields(data, shape), kind, arguments)
        finally:
            _SCHEMA.reset(token)
    # Unknown fields are ignored, so that a deploy can remove one.
    fields = [each for each in dataclasses.fields(kind) if each.name in given]
    keywords = {each.name: given[each.name] for each in fields if each.init}
    if is_pydantic and shape and shape.has_aliases:
        keywords = models.constructor_keywords(keywords, shape)
    if hasattr(kind, "__post_init__") and ON_RECORD.get():
        for name, item in data.items():  # the observer needs what it may overwrite
            if given.get(name) is item and isinstance(item, list | dict):
                data[name] = item.copy()
    value = kind(**keywords)
    for each in fields:  # as they were stored, whatever `__post_init__` has made of them again
        object.__setattr__(value, each.name, given[each.name])
    return _observed(value, data, shape)


def _observed(record: Any, data: Any, shape: Shape | None) -> Any:
    observer = ON_RECORD.get()
    if observer is not None:
        observer(record, data, shape)
    return record


def _decode_mapping(data: dict[str, Any], kind: Any, arguments: tuple[Any, ...]) -> Any:
    if hints.is_typed_dict(kind):
        fields = _decode_fields(data, kind, arguments)
        if REQUIRES_KEYS.get() and (missing := hints.required_keys(kind) - fields.keys()):
            raise TypeError("; ".join(f'field "{name}" is missing' for name in sorted(missing)))
        return fields
    key_hint, item_hint = hints.mapping_hints(arguments)
    items = {_decode_key(key, key_hint): decode(item, item_hint) for key, item in data.items()}
    if kind is dict:
        return items
    if kind is defaultdict:
        factory, _ = hints.resolve(item_hint)
        return defaultdict(factory if factory in _DEFAULT_FACTORIES else None, items)
    with suppress(Exception):  # the constructor of a subclass may expect something else
        mapping = kind(items)
        if mapping == items:
            return mapping
    return items


def _decode_key(key: str, hint: Any) -> Any:
    try:
        return decode(key, hint)
    except _MISMATCH:
        return decode(json.loads(key), hint)  # JSON has turned a number into a string


def _decode_collection(data: list[Any], kind: Any, arguments: tuple[Any, ...]) -> Any:
    positions = hints.tuple_hints(kind, arguments)
    if not positions:
        item_hint = arguments[0] if arguments else Any
        items = [decode(item, item_hint) for item in data]
    elif len(data) == len(positions):
        items = list(map(decode, data, positions, strict=True))
    else:
        raise ValueError(f"expected {len(positions)} items, got {len(data)}")
    return kind._make(items) if hasattr(kind, "_make") else kind(items)
