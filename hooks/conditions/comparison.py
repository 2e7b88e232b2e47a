"""A fast path for the most common clauses, which compare a field with a literal.

    json.total > 0       !data.key.startsWith("orders/")       data.is_create || event.hops == 0

Passing a map to the CEL library takes many times as long as comparing two numbers or strings. Such
clauses are therefore evaluated here, if both sides have the same type and the result is exactly the
library's. Everything else falls back to the library. Pure code, no I/O.
"""

import operator
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Final

from hooks.conditions.clauses import VARIABLES, Clause
from hooks.conditions.variables import INT64_LIMIT, ValueUnavailable, Variables

_Predicate = Callable[[Any, Any], bool]
_Value = bool | int | str
_OPERATORS: Final[dict[str, _Predicate]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_METHODS: Final[dict[str, _Predicate]] = {
    "startsWith": str.startswith,
    "endsWith": str.endswith,
    "contains": operator.contains,
}
_TEXT_MAX: Final = 4_096  # longer strings go to the library and count towards its cost
_SUPPORTED: Final[dict[type, Callable[[Any], bool]]] = {
    bool: lambda flag: True,
    int: lambda number: -INT64_LIMIT <= number < INT64_LIMIT,  # the library's integer range
    # Any other string may be invalid Unicode, which is an error.
    str: lambda text: len(text) <= _TEXT_MAX and text.isascii(),
}
_DECIMAL: Final = re.compile("0|[1-9][0-9]{0,17}")
_QUOTED: Final = re.compile("[rR]?[\"']")


@dataclass(slots=True, eq=False, repr=False)
class Comparison:
    """A comparison of a field with a literal."""

    _variable: str
    _field: str
    _kind: type
    _is_supported: Callable[[Any], bool]
    _predicate: _Predicate
    _value: _Value
    _expected: bool  # the result of the predicate that satisfies the clause: False after a `!`

    def decide(self, variables: Variables) -> bool | None:
        """Evaluate the comparison, or return None if the library is needed. Hot path."""
        try:
            found = variables.field(self._variable, self._field)
        except ValueUnavailable:
            return None
        if found.__class__ is not self._kind or not self._is_supported(found):
            return None
        return self._predicate(found, self._value) is self._expected


class _Disjunction:
    """Comparisons joined by `||`."""

    def __init__(self, parts: Sequence[Comparison]) -> None:
        self._parts = parts

    def decide(self, variables: Variables) -> bool | None:
        """Like `Comparison.decide`. One true part decides, even if others are undecided."""
        found = [part.decide(variables) for part in self._parts]
        if True in found:
            return True
        return None if None in found else False


def comparison(clause: Clause, literal: Callable[[str], str]) -> Comparison | _Disjunction | None:
    """Return a fast evaluator for a clause, or None if the clause does not qualify.

    `literal` returns the value of a quoted CEL string literal.
    """
    tokens = [word.text for word in clause.expression.tokens]
    parts = [list(part) for is_or, part in groupby(tokens, "||".__eq__) if not is_or]
    found = [_parse_comparison(part, literal) for part in parts]
    taken = [each for each in found if each is not None]
    if len(taken) < len(found):
        return None
    return taken[0] if len(taken) == 1 else _Disjunction(taken)


def _parse_comparison(tokens: Sequence[str], literal: Callable[[str], str]) -> Comparison | None:
    expected = tokens[0] != "!"
    value: _Value | None = True
    predicate: _Predicate = operator.is_
    match tokens if expected else tokens[1:]:
        case [variable, ".", field]:
            kind: type = bool
        case [variable, ".", field, sign, written] if sign in _OPERATORS and expected:
            predicate, value = _OPERATORS[sign], _literal_value(written, literal)
            kind = type(value)
        case [variable, ".", field, ".", method, "(", written, ")"] if method in _METHODS:
            predicate, value, kind = _METHODS[method], _literal_value(written, literal), str
            value = value if isinstance(value, str) else None
        case ["size", "(", variable, ".", field, ")", sign, written] if (
            sign in _OPERATORS and expected
        ):
            predicate, value, kind = (
                partial(_compare_size, _OPERATORS[sign]),
                _literal_value(written, literal),
                str,
            )
            value = value if type(value) is int else None
        case _:
            return None
    if variable not in VARIABLES or value is None:
        return None
    return Comparison(variable, field, kind, _SUPPORTED[kind], predicate, value, expected)


def _compare_size(predicate: _Predicate, text: str, size: int) -> bool:
    return predicate(len(text), size)


def _literal_value(source: str, literal: Callable[[str], str]) -> _Value | None:
    """Return the value of a string, integer or boolean literal, or None."""
    if _QUOTED.match(source):
        return literal(source)
    if _DECIMAL.fullmatch(source):
        return int(source)
    return {"true": True, "false": False}.get(source)
