"""The interface to the CEL library, cel-expr-python (docs/adr/0016).

The library is imported when the first condition is compiled. Pure code, no I/O.

It reports errors only as text. The regular expressions below recognize its messages, so that they
can be reworded for the author of a condition. It writes operators as `_==_`, `_[_]` and so on.
"""

import re
from collections.abc import Mapping
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from hooks.conditions.clauses import VARIABLES
from hooks.conditions.corrections import FUNCTIONS, SLICE_VARIABLES
from hooks.conditions.expression import ExpressionError, Unsupported

if TYPE_CHECKING:
    from cel_expr_python import cel

_EVENT_TYPES: Final = {
    "topic": "string", "revision": "int", "hops": "int", "time_ms": "int", "triggered": "bool",
    "replayed": "bool",
}  # fmt: skip
_ISSUE: Final = re.compile(
    r"^(?:[A-Z_]+: )?ERROR: <input>:\d+:(?P<column>\d+): (?P<message>.*)", re.MULTILINE
)
_TOO_DEEP: Final = "CANCELLED: Expression recursion limit exceeded"
_OVERLOAD: Final = re.compile(r"found no matching overload for '(.*)' applied to '(.*)'")
# The type checker rejects these, although CEL defines their results: `1 < 1.5`, `1 == "a"`.
_MIXED_TYPES: Final = re.compile(
    r"(_[=!]=_|@in|_\[_\]|_\?_:_).*|_[<>]=?_\((u?int|double), (u?int|double)\)|_\+_\(list.*"
)
_UNDECLARED: Final = re.compile(r"undeclared reference to '(.*?)'")
_MISSING_KEY: Final = "Key not found in map : "
_NO_OVERLOAD: Final = re.compile(r"No matching overloads found(?: : (?:\(.*?\)\.)?([A-Za-z]+)\()?")


class EvaluationError(Exception):
    """An expression has no value. The message says why."""


class CelProgram:
    """A compiled, thread-safe expression. Raises ExpressionError for a syntax error."""

    def __init__(self, text: str) -> None:
        try:
            self._expression = _environment().compile(text, disable_check=True)
        except RuntimeError as error:
            if str(error).startswith(_TOO_DEEP):
                raise Unsupported(
                    "more than 32 operations are nested or chained; only && and || have no limit"
                ) from error
            issue = _ISSUE.search(str(error))
            if issue is None:
                raise ExpressionError(str(error)) from error
            message = issue["message"].partition(" expecting ")[0]
            raise ExpressionError(f"{message} (character {issue['column']})") from error

    def run(self, variables: Mapping[str, object]) -> Any:
        """Return the expression's value. Raises EvaluationError. Hot path."""
        try:
            result = self._expression.eval(None, variables)
            value = result.plain_value()
        except Exception as error:
            raise EvaluationError(f"the CEL library failed: {error}") from error
        if value.__class__ is str and result.type().name() == "ERROR":
            raise EvaluationError(_explain(value.partition(": ")[2]))
        return value


def type_problem(text: str) -> str | None:
    """Return a type error that a well-formed clause has for every event, or None."""
    try:
        result = _environment(with_event_types=True).compile(text).return_type().name()
    except RuntimeError as error:
        for _, message in _ISSUE.findall(str(error)):
            if undeclared := _UNDECLARED.match(message):
                return f'"{undeclared[1]}" has the wrong number of arguments'
            if (overload := _OVERLOAD.match(message)) is None:
                return str(message)
            if not _MIXED_TYPES.fullmatch("".join(overload.groups())):
                return f'"{overload[1].strip("_")}" is not defined for the types {overload[2]}'
        return None
    return None if result in ("BOOL", "DYN") else f"has the type {result.lower()}; expected bool"


def adapt(value: object) -> object:
    """Replace the parts of a value that the library would refuse or truncate."""
    if isinstance(value, str):
        return _StringMessage(value) if "\0" in value else str(value)
    if isinstance(value, dict):
        return {adapt(key): adapt(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [adapt(item) for item in value]
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
        return float(value)
    return value


class _StringMessage:
    """A string as a protobuf message. The library ends an ordinary string at its first NUL."""

    DESCRIPTOR: Final = SimpleNamespace(full_name="google.protobuf.StringValue")

    def __init__(self, text: str) -> None:
        self._data = text.encode()

    def SerializePartialToString(self) -> bytes:
        """Encode field 1: its tag, its length as a varint, and its bytes."""
        header, size = [0x0A], len(self._data)
        while size > 0x7F:
            header.append(size & 0x7F | 0x80)
            size >>= 7
        return bytes([*header, size]) + self._data


@cache
def _environment(*, with_event_types: bool = False) -> cel.Env:
    from cel_expr_python import cel
    from cel_expr_python.ext.ext_bindings import ExtBindings

    types = dict.fromkeys((*VARIABLES, *SLICE_VARIABLES), "dyn")
    if with_event_types:
        types |= {f"event.{field}": kind for field, kind in _EVENT_TYPES.items()}

    def type_of(name: str) -> cel.Type:
        kind: cel.Type = getattr(cel.Type, name.upper())
        return kind

    functions = []
    for name, (result, parameters, function) in FUNCTIONS.items():
        overload = cel.Overload(name, type_of(result), [*map(type_of, parameters)], True, function)
        functions.append(cel.FunctionDecl(name, [overload]))
    variables = {name: type_of(kind) for name, kind in types.items()}
    return cel.NewEnv(variables=variables, functions=functions, extensions=[ExtBindings()])


def _explain(message: str) -> str:
    """Reword the library's most common errors."""
    if message.startswith(_MISSING_KEY):
        return f"there is no {message.removeprefix(_MISSING_KEY)}"
    if message.startswith("Applying SELECT"):
        return "a field is selected from a value that is not a map"
    if message.startswith("String to Duration"):
        return 'expected a duration such as "1h30m"; the units are h, m, s, ms, us and ns'
    if (overload := _NO_OVERLOAD.match(message)) is None:
        return message
    if (name := overload[1]) is None or name == "InZone":
        return "an operator or a function got the wrong types, such as a string > 1"
    return f'"{name.lower() if name in FUNCTIONS else name}" got the wrong types'
