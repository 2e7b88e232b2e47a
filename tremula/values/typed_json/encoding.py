"""Convert a value to JSON data."""

import base64
import dataclasses
import json
from collections import deque
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from math import isfinite
from pathlib import PurePath
from types import NoneType
from typing import Any, Final
from uuid import UUID

from tremula.values.typed_json import models, times
from tremula.values.typed_json.changes import ValueChanged
from tremula.values.typed_json.records import fields_of, is_model, refuse_effect
from tremula.values.zoned_json import ExactTime, PlainTime

SCALARS: Final = frozenset((NoneType, bool, int, float, str))
COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


def is_json(value: Any) -> bool:
    """Whether a value consists only of the types that `json.loads` returns."""
    if type(value) is list:
        return all(map(is_json, value))
    if type(value) is dict:
        return all(type(key) is str and is_json(item) for key, item in value.items())
    return type(value) in SCALARS


def encode(
    value: Any, *, exact_times: bool = False, changes: list[ValueChanged] | None = None
) -> Any:
    """Return a value as JSON data. Raises TypeError or ValueError.

    With `changes`, keys that collide are noted there, and the last one is kept.
    """
    try:
        return _encode(value, exact_times, changes)
    except RecursionError:
        raise ValueError("the value contains itself, or is nested too deeply") from None


def _encode(value: Any, exact_times: bool, changes: list[ValueChanged] | None) -> Any:
    kind = type(value)
    if kind in SCALARS:
        if kind is float and not isfinite(value):
            raise ValueError(f"JSON has no {value}: use None or a Decimal")
        return value
    if kind is not dict and kind is not list:
        if kind is ExactTime:
            return value
        return _encode(_simplify(value, exact_times), exact_times, changes)
    if kind is list:
        return [_encode(item, exact_times, changes) for item in value]
    members = {}
    for key, item in value.items():
        name = key if type(key) is str else encode_key(key, exact_times)
        if name in members:
            change = ValueChanged(
                "two keys of a dict are the same string in JSON: use keys of one type"
            )
            if changes is None:
                raise change
            changes.append(change)
        members[name] = _encode(item, exact_times, changes)
    return members


def encode_key(key: Any, exact_times: bool) -> str:
    data = _encode(key, exact_times, None)
    if isinstance(data, list | dict):
        raise TypeError(f"a {type(key).__name__} cannot be a key in JSON: use a list of pairs")
    return data if isinstance(data, str) else json.dumps(data)


def _simplify(value: Any, exact_times: bool) -> Any:
    """Convert the outermost level of a value that is not JSON data."""
    if isinstance(value, Enum):
        return value.value
    if is_model(type(value)):
        _refuse_effects_in(value, set())
        return models.dump(value, exact_times)
    if dataclasses.is_dataclass(type(value)):
        refuse_effect(value)
        return fields_of(value)
    if isinstance(value, COLLECTIONS):
        return list(value)
    if isinstance(value, Mapping):
        return dict(value.items())
    return _to_scalar(value, exact_times)


def _refuse_effects_in(value: Any, seen: set[int]) -> None:
    """Search a model, because pydantic would write an effect like any other dataclass."""
    kind = type(value)
    if kind in SCALARS or id(value) in seen:  # an excluded field may refer to a parent
        return
    seen.add(id(value))
    refuse_effect(value)
    if dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields"):
        value = fields_of(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, COLLECTIONS):
        for item in value:
            _refuse_effects_in(item, seen)


def _to_scalar(value: Any, exact_times: bool) -> Any:
    if isinstance(value, Decimal | UUID | PurePath):
        return str(value)
    if exact_times and isinstance(value, datetime | time):
        return times.with_suffixes(value) or value.isoformat()
    if isinstance(value, PlainTime):  # an untyped reader passes it on
        return value.exact
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return times.exact_seconds(value) if exact_times else value.total_seconds()
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, str | int | float):  # a subclass, which may override __str__
        return json.loads(json.dumps(value))
    raise TypeError(f"{type(value).__name__} is not JSON data, a dataclass or a pydantic model")
