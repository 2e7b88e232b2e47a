"""The commonest clauses, answered without the library: a field beside a value written out.

    json.total > 0       !data.key.startsWith("orders/")       data.is_create || event.hops == 0

To hand a map over to the library takes ten times as long as to compare two numbers or two texts.
So these are compared here, where both are of one kind, and mean exactly the same; everything else
is the library's. Deciding code.
"""

import operator
import re
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final

from hooks.conditions.clauses import VARIABLES, Clause
from hooks.conditions.expression import read
from hooks.conditions.variables import SMALL, Facts, Unknown

_Ask = Callable[[Any, Any], bool]
_Value = bool | int | str
_SIGNS: Final[dict[str, _Ask]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_METHODS: Final[dict[str, _Ask]] = {
    "startsWith": str.startswith,
    "endsWith": str.endswith,
    "contains": operator.contains,
}
_TEXT_MAX: Final = 4_096  # what takes longer counts by the library's cost
_TAKEN: Final[dict[type, Callable[[Any], bool]]] = {
    bool: lambda flag: True,
    int: lambda number: -SMALL <= number < SMALL,  # the library knows no others
    # It refuses texts that are no Unicode, and counts letters its own way.
    str: lambda text: len(text) <= _TEXT_MAX and text.isascii(),
}
_DECIMAL: Final = re.compile("0|[1-9][0-9]{0,17}")
_QUOTED: Final = re.compile("[rR]?[\"']")


class Comparison:
    """A field beside a value that is written out."""

    __slots__ = ("_ask", "_expected", "_field", "_is_taken", "_kind", "_value", "_variable")

    def __init__(
        self, place: tuple[str, str], kind: type, ask: _Ask, value: _Value, expected: bool
    ) -> None:
        """`expected` is what `ask` has to say; False behind a `!`."""
        self._variable, self._field = place
        self._kind = kind
        self._is_taken = _TAKEN[kind]
        self._ask = ask
        self._value = value
        self._expected = expected

    def decide(self, facts: Facts) -> bool | None:
        """What it says of an event; None where the library has to be asked. HOT."""
        try:
            found = facts.field(self._variable, self._field)
        except Unknown:
            return None
        if found.__class__ is not self._kind or not self._is_taken(found):
            return None
        return self._ask(found, self._value) is self._expected


class _Either:
    """Comparisons that `||` joins."""

    def __init__(self, parts: Sequence[Comparison]) -> None:
        self._parts = parts

    def decide(self, facts: Facts) -> bool | None:
        """As with one: what is true decides, whatever the others could not tell."""
        found = [part.decide(facts) for part in self._parts]
        return True if True in found else None if None in found else False


def comparison(clause: Clause, literal: Callable[[str], str]) -> Comparison | _Either | None:
    """What answers a clause, if it is of this kind. `literal` gives the value of a text that is
    written in the language, with its quotes."""
    words = [word.text for word in read(clause.text).tokens]
    parts = [list(part) for is_or, part in groupby(words, "||".__eq__) if not is_or]
    found = [_comparison(part, literal) for part in parts]
    taken = [each for each in found if each is not None]
    if len(taken) < len(found):
        return None
    return taken[0] if len(taken) == 1 else _Either(taken)


def _comparison(words: Sequence[str], literal: Callable[[str], str]) -> Comparison | None:
    expected = words[0] != "!"
    value: _Value | None = True
    ask: _Ask = operator.is_
    match words if expected else words[1:]:
        case [variable, ".", field]:
            kind: type = bool
        case [variable, ".", field, sign, written] if sign in _SIGNS and expected:
            ask, value = _SIGNS[sign], _value(written, literal)
            kind = type(value)
        case [variable, ".", field, ".", method, "(", written, ")"] if method in _METHODS:
            ask, value, kind = _METHODS[method], _value(written, literal), str
            value = value if isinstance(value, str) else None
        case ["size", "(", variable, ".", field, ")", sign, written] if sign in _SIGNS and expected:
            ask, value, kind = partial(_size, _SIGNS[sign]), _value(written, literal), str
            value = value if type(value) is int else None
        case _:
            return None
    if variable not in VARIABLES or value is None:
        return None
    return Comparison((variable, field), kind, ask, value, expected)


def _size(ask: _Ask, text: str, size: int) -> bool:
    return ask(len(text), size)


def _value(written: str, literal: Callable[[str], str]) -> _Value | None:
    """What stands there, if it is a plain value."""
    if _QUOTED.match(written):
        return literal(written)
    if _DECIMAL.fullmatch(written):
        return int(written)
    return {"true": True, "false": False}.get(written)
