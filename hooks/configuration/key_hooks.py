"""Defaults and checks for hooks on keys, which have `keys = "PREFIX"`. Pure code, no I/O."""

from typing import Any, Final

from hooks.configuration.parsers import size_problem
from hooks.configuration.tables import TableReader, parser
from hooks.configuration.terms import ExecutionMode, OnFailure
from hooks.configuration.type_settings import PREFIX_BYTES_MAX
from tremula.events.key_changes import KEY_CHANGED

_RETRIES: Final = "a failing key is retried until it succeeds"
_NO_JOBS: Final = "return submit(...) from the hook instead"
_EVERY_CHANGE: Final = "each change needs the value that the hook handled last"
_EXCLUDED: Final = {
    "start": "the hook starts with the keys that exist",
    "after": "no other handler gets its events",
    "debounce_ms": _EVERY_CHANGE,
    "throttle_ms": _EVERY_CHANGE,
    "retry_count": _RETRIES,
    "retry_for_ms": _RETRIES,
    "retry_pauses": _RETRIES,
    "backoff_max_ms": _RETRIES,
    "on_failure": _RETRIES,
    "queue": _NO_JOBS,
}


@parser("string")
def prefix(value: object, reader: TableReader) -> str:
    """Parse the prefix. An empty one stands for all keys."""
    if not isinstance(value, str):
        raise ValueError('expected a key prefix, such as "accounts/"')
    if problem := size_problem(value, PREFIX_BYTES_MAX):
        raise ValueError(problem)
    return value


def add_defaults(values: dict[str, Any]) -> None:
    """Add the defaults of a hook on keys. They take precedence over those of its type."""
    values.setdefault("pattern", KEY_CHANGED)
    values.setdefault("on_failure", OnFailure.BLOCK)
    values.setdefault("breaker_failures", 0)  # the retries of one bad value would open it


def check(reader: TableReader) -> None:
    """Report the settings that a hook on keys cannot have."""
    if reader.table.get("pattern", KEY_CHANGED) != KEY_CHANGED:
        reader.problem("pattern", "cannot be combined with keys")
    if reader.values.get("execution_mode") is ExecutionMode.JOB:
        reader.problem("execution_mode", f"cannot be combined with keys: {_NO_JOBS}")
    if reader.table.get("type") == "file":
        reader.problem("keys", 'cannot be combined with type = "file", which has source instead')
    for key, reason in _EXCLUDED.items():
        if key in reader.table:
            reader.problem(key, f"cannot be combined with keys: {reason}")
