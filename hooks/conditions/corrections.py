"""Rewrite a CEL expression to call our own functions where the library's are unsuitable.

    matches      the library's compiles its pattern for each call, and its `\\w` is only ASCII
    contains     the library's takes quadratic time
    time zones   the library reads the system's files, which may be missing or old
    conversions  the library accepts malformed strings, and prints large doubles with exponents

A condition cannot name these functions itself. Pure code, apart from loading a time zone.
"""

import operator
import re
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from decimal import Decimal
from math import isinf
from typing import Final

from hooks import zone_data
from hooks.conditions.clauses import TIME_METHODS
from hooks.conditions.expression import Expression
from hooks.conditions.patterns import matches
from hooks.limits import CONDITION_MACROS_MAX

SLICE_VARIABLES: Final = tuple(f"Slice{number}" for number in range(CONDITION_MACROS_MAX))
"""Additional variables for `hooks.conditions.long_lists`."""

_OFFSET: Final = re.compile(r"([-+]?)([01][0-9]|2[0-3]):([0-5][0-9])")
_NUMBER: Final = re.compile(r"[-+.0-9e]++|[-+]?(?:inf|infinity|nan)", re.IGNORECASE | re.ASCII)
_RFC_3339: Final = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d++)?(?:Z|[-+]\d\d:\d\d)", re.IGNORECASE | re.ASCII
)


def _in_zone(moment: datetime, zone: str) -> datetime:
    """Shift a time in UTC so that it shows the local time of a zone or of a fixed offset."""
    if offset := _OFFSET.fullmatch(zone):
        shift = timedelta(hours=int(offset[2]), minutes=int(offset[3]))
        return moment - shift if offset[1] == "-" else moment + shift
    if zone == "localtime":  # a file in the zone data of some systems
        raise ValueError('"localtime" differs between nodes; name a time zone')
    return moment.astimezone(zone_data.load(zone)).replace(tzinfo=moment.tzinfo)


def _check_number(text: str) -> str:
    if not _NUMBER.fullmatch(text):
        raise ValueError(f"{text[:40]!r} is not a number")
    return text


def _check_time(text: str) -> str:
    if not _RFC_3339.fullmatch(text):
        raise ValueError(f'{text[:40]!r} is not an RFC 3339 time such as "2026-01-31T09:00:00Z"')
    return text.replace(" ", "T")


def _format_decimal(number: float) -> str:
    return repr(number) if isinf(number) else f"{Decimal(repr(number)):f}".removesuffix(".0")


FUNCTIONS: Final[Mapping[str, tuple[str, tuple[str, ...], Callable[..., object]]]] = {
    "Matches": ("bool", ("string", "string"), matches),
    "Contains": ("bool", ("string", "string"), operator.contains),
    "InZone": ("timestamp", ("timestamp", "string"), _in_zone),
    "CheckNumber": ("string", ("string",), _check_number),
    "CheckTime": ("string", ("string",), _check_time),
    "FormatDecimal": ("string", ("double",), _format_decimal),
}
"""Method name -> the type of its result, the types of its parameters, and its implementation."""
_BEFORE_CONVERSION: Final = {
    "int": "CheckNumber",
    "uint": "CheckNumber",
    "double": "CheckNumber",
    "timestamp": "CheckTime",
    "string": "FormatDecimal",
}


def correct(expression: Expression) -> list[str]:
    """Return the source of each token of a well-formed expression, with calls to `FUNCTIONS`.

    For example:

        s.matches(p)      s.Matches(p)
        t.getHours(zone)  t.InZone(zone).getHours()
        int(x)            int(cel.bind(V, x, type(V) == string ? V.CheckNumber() : V))

    `cel.bind` names the argument, so that it is evaluated only once.
    """
    words = expression.words()
    for index, name, close in expression.calls():
        if close == index + 2:
            continue  # no arguments
        argument = expression.source_of(index + 2, close)
        if name == "timestamp" and " " not in argument and _RFC_3339.fullmatch(argument[1:-1]):
            continue  # a well-formed literal needs no check for each event
        if name in ("matches", "contains"):
            words[index] = name.title()
        elif name in TIME_METHODS:
            words[index], words[close] = "InZone", f").{name}()"
        elif method := _BEFORE_CONVERSION.get(name):
            _, (kind,), _ = FUNCTIONS[method]
            words[index + 1] = "(cel.bind(V,"
            words[close] = f", type(V) == {kind} ? V.{method}() : V))"
    return words
