"""Declare the keys of a configuration table, and validate a table against them.

A `ConfigKey` has a parser, a default and a description. Most keys are dataclass fields made by
`setting` or `required`. Validation collects every problem instead of stopping at the first one. The
same declarations produce the configuration reference. Pure code, no I/O.

A key may have a second *spelling*, such as `timeout = "5s"` for `timeout_ms = 5000`. It is
converted before parsing, and errors use the spelling that the user wrote.
"""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, field, fields, replace
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple, TypeVar

from hooks.configuration.durations import Translated, translate, without_unit
from hooks.configuration.spellings import Spelling
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import closest
from tremula.values.units import format_duration

T = TypeVar("T")
_PROBLEMS_MAX: Final = 100  # of one table, which a client can send with thousands of wrong keys
_SUGGESTIONS_MAX: Final = 8  # each takes about 2 ms
_KEYS_LISTED_MAX: Final = 16  # an error lists the valid keys only if there are few


class InvalidValue(ValueError):
    """The problems of one value, with paths relative to that value."""

    def __init__(self, *problems: Problem) -> None:
        super().__init__(*problems)
        self.problems = problems


class OutOfRange(ValueError):
    """A number is outside of its bounds; the message depends on how the key was spelled."""

    def __init__(self, message: str, minimum: int, maximum: int | None) -> None:
        super().__init__(message)
        self.minimum, self.maximum = minimum, maximum


def invalid(message: str, suggestion: str | None = None) -> InvalidValue:
    """Return the error for a value that has one problem and perhaps a likely correct spelling."""
    return InvalidValue(Problem((), message, suggestion))


def describe_range(minimum: int, maximum: int | None, show: Callable[[int], str] = str) -> str:
    """Format inclusive bounds, so that they can follow a noun."""
    if maximum is None:
        return f"of at least {show(minimum)}"
    return f"from {show(minimum)} to {show(maximum)}"


class Parser(NamedTuple):
    """A value type. `parse` returns the converted value or raises `ValueError`."""

    type: str  # as the reference shows it
    parse: Callable[[Any, TableReader], Any]
    bounds: tuple[int, int | None] | None = None  # of an integer, under the default limits
    keys: Mapping[str, ConfigKey] | None = None  # of a table, or of each table in an array
    is_path: bool = False  # a relative path starts at the directory of the configuration file

    def then(self, convert: Callable[[Any], object]) -> Parser:
        """Return a parser that also passes the value through `convert`."""
        return self._replace(parse=lambda value, reader: convert(self.parse(value, reader)))

    def checked(self, find_problem: Callable[[Any], str | None]) -> Parser:
        """Return a parser that also rejects values for which `find_problem` returns a message."""

        def check(value: object) -> object:
            if problem := find_problem(value):
                raise ValueError(problem)
            return value

        return self.then(check)


def parser(
    type_name: str, *, is_path: bool = False
) -> Callable[[Callable[[Any, TableReader], Any]], Parser]:
    """Turn the decorated function into a `Parser`."""
    return partial(Parser, type_name, is_path=is_path)


class ConfigKey(NamedTuple):
    """The declaration of one configuration key."""

    parser: Parser
    description: str
    default: object = None  # MISSING if the key is required
    is_secret: bool = False  # the path of a file that holds a secret
    spelling: Spelling | None = None


def setting(
    parser: Parser,
    default: T,
    description: str,
    *,
    is_secret: bool = False,
    spelling: Spelling | None = None,
) -> T:
    """Declare a dataclass field as an optional key."""
    metadata = {"key": ConfigKey(parser, description, default, is_secret, spelling)}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata)  # type: ignore[return-value]
    return field(default=default, metadata=metadata)


def required(parser: Parser, description: str) -> Any:
    """Declare a dataclass field as a required key."""
    return setting(parser, MISSING, description)


def keys_of(cls: Any) -> Mapping[str, ConfigKey]:
    """Return the keys that a dataclass declares, in field order."""
    return {each.name: each.metadata["key"] for each in fields(cls) if each.metadata}


def other_names(keys: Mapping[str, ConfigKey]) -> dict[str, str]:
    """Map each further spelling of a key to that key."""
    shared = {key.spelling.name: name for name, key in keys.items() if key.spelling}
    return without_unit(keys) | {other: name for other, name in shared.items() if other != name}


def respell(table: dict[str, object], keys: Mapping[str, ConfigKey]) -> Translated:
    """Replace the further spellings in `table` with their keys, in place."""
    result = translate(table, keys)
    for name, key in keys.items():
        if key.spelling is None or key.spelling.name not in table:
            continue
        used = key.spelling.name
        value = table.pop(used)
        try:
            if name in table:
                raise ValueError(f"cannot be combined with {name}, which is the same setting")
            table[name] = key.spelling.convert(value)
            result.spellings[name] = used
        except ValueError as error:
            result.problems[used] = str(error)
    return result


def resolve_paths(section: T, folder: str | PurePath) -> T:
    """Return a copy of a dataclass with its relative paths resolved against `folder`."""
    original: Any = section
    paths = {
        name: type(path)(PurePath(folder) / path)
        for name, key in keys_of(original.__class__).items()
        if key.parser.is_path and (path := getattr(section, name))
    }
    resolved: T = replace(original, **paths)
    return resolved


class TableReader:
    """Validates one table.

    Afterwards `table` has the input with durations converted to milliseconds, `values` has the
    parsed value of each valid key, and `problems` has what is wrong, up to `_PROBLEMS_MAX`.
    """

    def __init__(
        self,
        table: Mapping[str, object],
        keys: Mapping[str, ConfigKey],
        path: Path = (),
        limits: HookLimits = DEFAULT_LIMITS,
    ) -> None:
        self.table = dict(table)
        self.path = path
        self.limits = limits
        self.values: dict[Any, Any] = {}
        self.problems: list[Problem] = []
        self._keys = keys
        self._spellings, invalid_values = respell(self.table, keys)
        for name, message in invalid_values.items():
            self.problem(name, message)
        for name, value in self.table.items():
            if name in keys:
                self.read(name, keys[name].parser, value)
            else:
                self._report_unknown(name, keys)
        for name, key in keys.items():
            if key.default is MISSING and name not in self.table:
                self.problem(name, "is required")

    def read(self, name: str | int, parser: Parser, value: object) -> None:
        """Parse a key or an array item into `values`, or record its problems."""
        if len(self.problems) >= _PROBLEMS_MAX:
            return
        try:
            self.values[name] = parser.parse(value, self)
        except InvalidValue as error:
            for each in error.problems:
                self.problem(name, each.message, each.suggestion, each.path)
        except ValueError as error:
            message = str(error)
            if isinstance(error, OutOfRange) and self._spellings.get(str(name), name) != name:
                message = _bounds_as_spelled(error, self._keys[str(name)].spelling)
            self.problem(name, message)

    def problem(
        self, name: str | int, message: str, suggestion: str | None = None, inner: Path = ()
    ) -> None:
        """Record a problem under the spelling of the key that the table used."""
        spelling = self._spellings.get(name, name) if isinstance(name, str) else name
        self.problems.append(Problem((*self.path, spelling, *inner), message, suggestion))

    def valid_values(self) -> dict[Any, Any]:
        """Return `values`, or raise `InvalidValue` if there are problems."""
        if self.problems:
            raise InvalidValue(*self.problems)
        return self.values

    def _report_unknown(self, name: str, keys: Mapping[str, ConfigKey]) -> None:
        if len(self.problems) >= _PROBLEMS_MAX:
            return
        is_early = len(self.problems) < _SUGGESTIONS_MAX
        suggestion = closest(name, (*keys, *other_names(keys))) if is_early else None
        is_listed = suggestion is None and len(keys) <= _KEYS_LISTED_MAX
        valid = f"; valid keys: {', '.join(keys)}" if is_listed else ""
        self.problem(name, f"unknown key{valid}", suggestion)


def _bounds_as_spelled(error: OutOfRange, spelling: Spelling | None) -> str:
    if spelling is None:
        return (
            f"expected a duration {describe_range(error.minimum, error.maximum, format_duration)}"
        )
    bounds = describe_range(error.minimum, error.maximum, lambda n: str(n + spelling.offset))
    return f"expected an integer {bounds}"


def table(build: Callable[..., object], keys: Mapping[str, ConfigKey] | None = None) -> Parser:
    """Return the parser of a table. `build` receives the values; by default it is a dataclass that
    declares the keys."""
    declared = keys_of(build) if keys is None else keys

    def parse(value: object, reader: TableReader) -> object:
        if not isinstance(value, Mapping):
            raise ValueError("expected a table")
        return build(**TableReader(value, declared, limits=reader.limits).valid_values())

    return Parser("table", parse, keys=declared)


class TableArray(NamedTuple):
    """An array of tables in which one key identifies each entry, such as `[[hooks.handlers]]`."""

    header: str
    keys: Mapping[str, ConfigKey]
    parse_entry: Callable[[Mapping[str, object], Path, HookLimits], tuple[Any, list[Problem]]]
    entries_max: Callable[[HookLimits], int]
    unique_key: str = "name"

    def parse(
        self, tables: object, path: Path, limits: HookLimits = DEFAULT_LIMITS
    ) -> tuple[tuple[Any, ...], list[Problem]]:
        """Return the valid entries and all problems. An array that is too long has no entries."""
        if not isinstance(tables, list | tuple):
            return (), [Problem(path, f"expected an array of tables: {self.header}")]
        entries: dict[str, object] = {}
        problems: list[Problem] = []
        for index, row in enumerate(tables):
            if not isinstance(row, Mapping):
                problems.append(Problem((*path, index), f"expected a table: {self.header}"))
                continue
            entry, entry_problems = self.parse_entry(row, (*path, index), limits)
            problems += entry_problems
            if entry is None:
                continue
            name = getattr(entry, self.unique_key)
            if entries.setdefault(name, entry) is not entry:
                message = f'duplicate {self.unique_key} "{name}"'
                problems.append(Problem((*path, index, self.unique_key), message))
        if len(tables) > (maximum := self.entries_max(limits)):
            message = f"has {len(tables)} entries; the limit is {maximum}"
            return (), [Problem(path, message), *problems]
        return tuple(entries.values()), problems

    def as_parser(self) -> Parser:
        """Return the parser of a key whose value is this array."""

        def parse(value: object, reader: TableReader) -> object:
            entries, problems = self.parse(value, (), reader.limits)
            if problems:
                raise InvalidValue(*problems)
            return entries

        return Parser("array of tables", parse, keys=self.keys)
