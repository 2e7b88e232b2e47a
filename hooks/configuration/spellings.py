"""The names that handlers share with jobs, such as `max_attempts` for `retry_count`.

Policies and stored webhooks keep the original keys, which every release can read. Pure
code, no I/O.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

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


MAX_ATTEMPTS: Final = Spelling("max_attempts", _retries, offset=1)
BACKOFF: Final = Spelling("backoff", _delays)
PRIORITY: Final = Spelling("priority", _rank)
RATE: Final = Spelling("rate", str)
RATE_PER_KEY: Final = Spelling("rate_per_key", str)
