"""How users write the keys whose fields have other names, such as `max_attempts` for `retry_count`.

Policies, stored webhooks and JSON output have the names of the fields. Pure code, no I/O.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from tremula.values.units import parse_duration

_PRIORITIES: Final = {"critical": 10, "high": 50, "normal": 100, "low": 200}


class Spelling(NamedTuple):
    """The written name of a key, and the conversion of a written value."""

    name: str
    convert: Callable[[Any], object]  # returns the field's value, or raises ValueError
    offset: int = 0  # how much larger its numbers are than the field's
    is_duration: bool = False


def without_unit(field: str) -> str:
    """Return a field's name without `_ms`, which a duration makes unnecessary."""
    return field.replace("_ms", "", 1)


def duration_for(field: str) -> Spelling:
    """Return the spelling of a field in milliseconds: `timeout = "5s"` for `timeout_ms`."""
    return Spelling(without_unit(field), _milliseconds, is_duration=True)


def _milliseconds(duration: object) -> int:
    if not isinstance(duration, str):
        raise ValueError('expected a duration such as "5s"')
    return parse_duration(duration)


def _retries(attempts: object) -> object:
    return attempts - 1 if type(attempts) is int else attempts


def _delays(backoff: object) -> object:
    return [backoff] if isinstance(backoff, str) else backoff


def _rank(priority: object) -> object:
    return _PRIORITIES.get(priority, priority) if isinstance(priority, str) else priority


MAX_ATTEMPTS: Final = Spelling("max_attempts", _retries, offset=1)
BACKOFF: Final = Spelling("backoff", _delays)
PRIORITY: Final = Spelling("priority", _rank)
RATE: Final = Spelling("rate", str)
RATE_PER_KEY: Final = Spelling("rate_per_key", str)
