"""Parsers for the keys of `HandlerDefinition`. Pure code, no I/O."""

from typing import Final

from hooks.conditions import condition as conditions
from hooks.configuration.parsers import (
    check_count,
    handler_name,
    integer,
    is_integer,
    node_labels,
    sorted_items,
    string,
    strings,
)
from hooks.configuration.tables import TableReader, invalid, parser
from hooks.configuration.terms import Rate, parse_rate
from tremula.events import catalogue
from tremula.events.topics import closest, is_reserved
from tremula.limits.events import INTEGER_MAX, PARTITIONS_MAX
from tremula.runtime.api.hook_options import IN_WORKER

_START_POSITIONS: Final = ("latest", "earliest")


def _pattern_problem(value: str) -> str | None:
    """Reject misspelled system topics, because such a handler would register and never run. User
    topics cannot be checked."""
    if problem := catalogue.pattern_problem(value):
        return problem
    first, _, rest = value.partition(".")
    if not is_reserved(value) and rest and closest(first, ("hooks",)):
        suggestion = f"hooks.{rest}"
        if catalogue.pattern_problem(suggestion) is None:
            raise invalid('system topics start with "hooks."', suggestion)
    return None


def _partitions_problem(count: int) -> str | None:
    is_power_of_two = count & (count - 1) == 0
    return None if is_power_of_two else "expected a power of two"


def _selector_problem(labels: dict[str, str]) -> str | None:
    return None if labels else "expected at least one label"


pattern: Final = string.checked(_pattern_problem)
condition: Final = string.checked(conditions.load_problem)
partitions: Final = integer(1, PARTITIONS_MAX).checked(_partitions_problem)
selector: Final = node_labels.checked(_selector_problem).then(sorted_items)
shaping_ms: Final = integer(0, lambda limits: limits.shaping_ms_max)


@parser('"latest", "earliest" or a revision')
def start(value: object, reader: TableReader) -> object:
    """Accept the log position at which a new handler starts."""
    if value in _START_POSITIONS or is_integer(value, 1, INTEGER_MAX):
        return value
    suggestion = closest(value, _START_POSITIONS) if isinstance(value, str) else None
    raise invalid('expected "latest", "earliest" or a revision of at least 1', suggestion)


@parser("string or array of strings")
def after(value: object, reader: TableReader) -> object:
    """Accept one or more handler names. Whether they exist is checked once all are known."""
    names = [value] if isinstance(value, str) else value
    if not isinstance(names, list | tuple) or not names:
        raise ValueError("expected a handler name or a non-empty array of names")
    check_count(names, "names", reader.limits.after_max)
    for name in names:
        handler_name.parse(name.removeprefix(IN_WORKER) if isinstance(name, str) else name, reader)
    return strings.parse(names, reader)


@parser("rate")
def rate(value: object, reader: TableReader) -> Rate:
    """Accept a number of starts per period."""
    parsed = parse_rate(str(value))
    maximum = reader.limits.rate_per_second_max
    if parsed.starts * 1000 > maximum * parsed.period_ms:
        raise ValueError(f"expected at most {maximum} starts per second; more would limit nothing")
    return parsed
