"""Sort the sets in a run's input, so that a repeated start has the same digest in every process."""

from collections import deque
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

from tremula.values.typed_json.records import fields_of, is_model


def with_sorted_sets(data: Any, value: Any) -> Any:
    """`data` is the JSON data of `value`."""
    if not isinstance(data, list | dict):
        return data
    if is_model(type(value)):
        value = value.model_dump(by_alias=True, round_trip=True)
    elif is_dataclass(type(value)):
        value = fields_of(value)
    if isinstance(data, dict):
        if not isinstance(value, Mapping) or len(value) != len(data):
            return data
        members = map(with_sorted_sets, data.values(), value.values(), strict=True)
        return dict(zip(data, members, strict=True))
    if isinstance(value, set | frozenset):
        return sorted(data, key=repr)
    if isinstance(value, list | tuple | deque) and len(value) == len(data):
        return list(map(with_sorted_sets, data, value, strict=True))
    return data
