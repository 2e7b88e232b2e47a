"""Argument checks shared by the operations of all packages."""

from collections.abc import Sequence
from typing import Any

from tremula.limits.events import INTEGER_MAX
from tremula.values.rejection import Rejection


def is_count(value: object, minimum: int = 0) -> bool:
    """Return whether `value` is an integer (not a bool) from `minimum` to SQLite's maximum."""
    return value.__class__ is int and minimum <= value <= INTEGER_MAX


def are_counts(values: Sequence[Any]) -> bool:
    """Return whether `is_count` holds for a long list, without a call for each item. Hot path."""
    if not values:
        return True
    return {*map(type, values)} == {int} and min(values) >= 0 and max(values) <= INTEGER_MAX


def malformed(detail: str) -> Rejection:
    """Return the rejection for malformed arguments."""
    return Rejection("malformed", detail)
