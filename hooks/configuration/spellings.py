"""The names that handlers share with jobs, such as `max_attempts` for `retry_count`.

Policies and stored webhooks keep the original keys and values, which every release can read. Pure
code, no I/O.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from hooks.configuration.terms import RATE_UNITS
from tremula.jobs.options import split_rate

_PRIORITIES: Final = {"critical": 10, "high": 50, "normal": 100, "low": 200}


class Spelling(NamedTuple):
    """Another way to set a key."""

    name: str
    convert: Callable[[Any], object]  # returns the key's value, or raises ValueError
    offset: int = 0  # how much larger its numbers are than the key's


def _retries(attempts: object) -> object:
    return attempts - 1 if type(attempts) is int else attempts


def _delays(backoff: object) -> object:
    return [backoff] if isinstance(backoff, str) else backoff


def _rank(priority: object) -> object:
    return _PRIORITIES.get(priority, priority) if isinstance(priority, str) else priority


def _rate_per_unit(text: object) -> str:
    """Convert "10/5s" to "2/s". A unit longer than the period would allow a larger burst."""
    starts, period_ms = split_rate(text)
    for unit, unit_ms in reversed(RATE_UNITS.items()):
        if unit_ms <= period_ms and starts * unit_ms % period_ms == 0:
            return f"{starts * unit_ms // period_ms}/{unit}"
    raise ValueError(
        f'expected whole starts per second, minute or hour, such as "6/h", got {text!r}'
    )


MAX_ATTEMPTS: Final = Spelling("max_attempts", _retries, offset=1)
BACKOFF: Final = Spelling("backoff", _delays)
PRIORITY: Final = Spelling("priority", _rank)
RATE: Final = Spelling("rate", _rate_per_unit)
RATE_PER_KEY: Final = Spelling("rate_per_key", _rate_per_unit)
