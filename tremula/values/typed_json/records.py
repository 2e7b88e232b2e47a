"""Inspect records: instances of dataclasses and of pydantic models, without importing pydantic."""

import dataclasses
from enum import Enum
from functools import lru_cache
from typing import Any


def is_model(kind: type) -> bool:
    return hasattr(kind, "model_dump")


def is_record(value: Any) -> bool:
    kind: Any = type(value)
    return stored_fields(kind) is not None


@lru_cache(1_024)
def stored_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the declared fields that a record writes, or None for another class."""
    if dataclasses.is_dataclass(kind):
        return tuple(each.name for each in dataclasses.fields(kind))
    if not is_model(kind):
        return None
    declared = getattr(kind, "model_fields", {})
    return tuple(name for name, field in declared.items() if not field.exclude)


def fields_of(record: Any) -> dict[str, Any]:
    """Return the values of all fields, including a model's excluded and extra ones."""
    if dataclasses.is_dataclass(record):
        return {name: getattr(record, name) for name in stored_fields(record.__class__) or ()}
    attributes = vars(record)  # which include the results of cached properties
    names = getattr(type(record), "model_fields", attributes)
    declared = {name: attributes[name] for name in names if name in attributes}
    return {**(getattr(record, "model_extra", None) or {}), **declared}


def private_data_of(record: Any) -> dict[str, Any]:
    """Return a model's private attributes. Locks, clients and the like count as None."""
    private = getattr(record, "__pydantic_private__", None) or {}
    return {name: item if has_equality(item) else None for name, item in private.items()}


def omitted_names(record: Any) -> set[str]:
    """Return the excluded fields and the private attributes of a model."""
    names = set(getattr(record, "__pydantic_private__", None) or ())
    for name, field in getattr(type(record), "model_fields", {}).items():
        condition = getattr(field, "exclude_if", None)
        if field.exclude or (condition and name in vars(record) and condition(vars(record)[name])):
            names.add(name)
    return names


def has_equality(value: Any) -> bool:
    """Whether `==` can tell that a copy has the same value."""
    kind: Any = type(value)
    return isinstance(value, Enum) or kind.__eq__ is not object.__eq__


def refuse_effect(value: Any) -> None:
    """Raise TypeError for an effect, which as a part of a value would never be applied."""
    kind = type(value)
    # By name, because their modules import this package.
    if kind.__name__ in ("Effect", "WithEffects") and kind.__module__.startswith("tremula."):
        raise TypeError(
            "an effect inside a value is never applied: return only effects, or from a step or a"
            " workflow WithEffects(result, effects)"
        )
