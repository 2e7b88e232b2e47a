"""Checks for the handler of a `HookGroup`. Pure code, no I/O.

A `HookGroup` combines several functions, each with its own topic pattern, into one handler. They
share one position in the log, so the events of a key stay in order across the functions.
"""

from collections.abc import Mapping
from itertools import combinations
from typing import Any, Final

from hooks.configuration import handler_parsers
from hooks.configuration.parsers import check_count, handler_name
from hooks.configuration.tables import InvalidValue, TableReader, parser
from hooks.configuration.terms import ExecutionMode
from tremula.events.topics import patterns_overlap, validate_name
from tremula.limits.events import GROUP_PATTERNS_MAX

SINCE: Final = 14  # entry version
FUNCTIONS: Final = "functions"  # in its options and its policy: [[pattern, name], ...]

_KEEPS_ONE: Final = "an event for one function would replace an event for another"
# The options that a group cannot have, each with the reason for the error message.
_EXCLUDED: Final = {
    "keys": "use @hook(keys=...) for a hook on keys",
    "batch_max": "a batch would have events for several functions",
    "debounce_ms": _KEEPS_ONE,
    "throttle_ms": _KEEPS_ONE,
    "queue": "return submit(...) from a function instead",
    "pattern": "each function has its own",
}


def is_group(policy: Mapping[str, Any]) -> bool:
    return FUNCTIONS in policy


def is_function(value: object) -> bool:
    match value:
        case [str(), name]:
            return validate_name(name, None) is None
    return False


@parser("array")
def functions(value: object, reader: TableReader) -> list[tuple[str, str]]:
    """Accept the patterns and names of functions, of which no two get the same topic."""
    if not isinstance(value, list | tuple) or not value:
        raise ValueError("a group needs at least one function")
    check_count(value, "patterns", GROUP_PATTERNS_MAX)
    if not all(map(is_function, value)):
        raise ValueError("expected a pattern and a short name for each function")
    parsed = [(pattern, name) for pattern, name in value]
    for pattern, name in parsed:
        try:
            handler_parsers.pattern.parse(pattern, reader)
        except InvalidValue:
            raise  # its suggestion shows which pattern it is
        except ValueError as error:
            raise ValueError(f"the pattern of {name}: {error}") from None
    for (pattern, name), (other, other_name) in combinations(parsed, 2):
        if patterns_overlap(pattern, other):
            raise ValueError(
                f'the patterns of {name} ("{pattern}") and {other_name} ("{other}") overlap:'
                " each topic needs one function, which can call the other"
            )
    return sorted(parsed)


@parser("string or array of strings")
def renamed_from(value: object, reader: TableReader) -> object:
    """Accept the name of a handler, or those of the hooks that a group replaces."""
    if not isinstance(value, list | tuple):
        return handler_name.parse(value, reader)
    check_count(value, "names", GROUP_PATTERNS_MAX)
    return tuple(handler_name.parse(name, reader) for name in value)


def check(reader: TableReader) -> None:
    """Report the settings that a group cannot have."""
    if reader.values.get("execution_mode") is ExecutionMode.JOB:
        reader.problem("execution_mode", f"does not apply to a group: {_EXCLUDED['queue']}")
    for key, reason in _EXCLUDED.items():
        if key in reader.table:
            reader.problem(key, f"does not apply to a group: {reason}")
