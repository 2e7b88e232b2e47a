"""Declare the keys of a configuration table, and validate a table against them.

A `ConfigKey` has a parser, a default and a description. Most keys are dataclass fields made by
`setting` or `required`. Validation collects every problem instead of stopping at the first one. The
same declarations produce the configuration reference. Pure code, no I/O.

Keys are declared under the names of their fields. Users write some in another *spelling*, such as
`timeout = "5s"` for the field `timeout_ms`. It is converted before parsing, and errors use it. Only
requests and stored data may name such a field itself.
"""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, field, fields, replace
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from hooks.configuration.spellings import Spelling, duration_for
from hooks.configuration.terms import Path, Problem
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import closest
from tremula.values.units import format_duration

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
    accepts_field_name: bool = False  # a file may also name the field, instead of the spelling


def setting[T](
    parser: Parser,
    default: T,
    description: str,
    *,
    is_secret: bool = False,
    spelling: Spelling | None = None,
    accepts_field_name: bool = False,
) -> T:
    """Declare a dataclass field as an optional key."""
    key = ConfigKey(parser, description, default, is_secret, spelling, accepts_field_name)
    metadata = {"key": key}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata)  # type: ignore[return-value]
    return field(default=default, metadata=metadata)


def required(parser: Parser, description: str) -> Any:
    """Declare a dataclass field as a required key."""
    return setting(parser, MISSING, description)


def keys_of(cls: Any) -> Mapping[str, ConfigKey]:
    """Return the keys that a dataclass declares, in field order."""
    return {each.name: each.metadata["key"] for each in fields(cls) if each.metadata}


def spelling_of(name: str, key: ConfigKey) -> Spelling | None:
    """Return how users write a key, or None if they write the name and the value of its field."""
    return duration_for(name) if "_ms" in name else key.spelling


def written_name(name: str, key: ConfigKey) -> str:
    """Return the name that files, the manual and messages use for a key."""
    spelling = spelling_of(name, key)
    return name if spelling is None else spelling.name


def written_names(keys: Mapping[str, ConfigKey]) -> dict[str, str]:
    """Map the written name of each key to its field."""
    return {written_name(name, key): name for name, key in keys.items()}


def respell(table: dict[str, object], keys: Mapping[str, ConfigKey]) -> dict[str, str]:
    """Replace the spellings in `table` with their fields, in place. Return problems by spelling."""
    problems: dict[str, str] = {}
    for name, key in keys.items():
        spelling = spelling_of(name, key)
        if spelling is None or spelling.name not in table:
            continue
        value = table.pop(spelling.name)
        try:
            if name in table:
                raise ValueError(f"cannot be combined with {name}, which is the same setting")
            table[name] = spelling.convert(value)
        except ValueError as error:
            problems[spelling.name] = str(error)
    return problems


def resolve_paths[T](section: T, folder: str | PurePath) -> T:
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

    Afterwards `table` has the input under the names of its fields, `values` has the parsed value
    of each valid key, and `problems` has what is wrong, up to `_PROBLEMS_MAX`.

    With `is_protocol`, the table comes from a request or from stored data, and may name fields.
    """

    def __init__(
        self,
        table: Mapping[str, object],
        keys: Mapping[str, ConfigKey],
        path: Path = (),
        limits: HookLimits = DEFAULT_LIMITS,
        *,
        is_protocol: bool = False,
    ) -> None:
        self.table = dict(table)
        self.path = path
        self.limits = limits
        self.values: dict[Any, Any] = {}
        self.problems: list[Problem] = []
        self._keys = keys
        self._written = written_names(keys)
        for name in table:
            if self._is_only_a_field(name) and not is_protocol:
                del self.table[name]
                self._report_unknown(name)
        self._given = set(self.table)
        for name, message in respell(self.table, keys).items():
            self.problem(name, message)
        for name, value in self.table.items():
            if name in keys:
                self.read(name, keys[name].parser, value)
            else:
                self._report_unknown(name)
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
            if isinstance(error, OutOfRange) and (spelling := self._spelling_in_use(name)):
                message = _bounds_as_spelled(error, spelling)
            self.problem(name, message)

    def problem(
        self, name: str | int, message: str, suggestion: str | None = None, inner: Path = ()
    ) -> None:
        """Record a problem under the spelling of the key that the table used."""
        spelling = self._spelling_in_use(name)
        shown = name if spelling is None else spelling.name
        self.problems.append(Problem((*self.path, shown, *inner), message, suggestion))

    def valid_values(self) -> dict[Any, Any]:
        """Return `values`, or raise `InvalidValue` if there are problems."""
        if self.problems:
            raise InvalidValue(*self.problems)
        return self.values

    def _is_only_a_field(self, name: str) -> bool:
        """Return whether a name is that of a field, and users must write another."""
        key = self._keys.get(name)
        return key is not None and name not in self._written and not key.accepts_field_name

    def _spelling_in_use(self, name: str | int) -> Spelling | None:
        """Return the spelling of a field, unless the table names the field itself."""
        if not isinstance(name, str) or name not in self._keys or name in self._given:
            return None
        return spelling_of(name, self._keys[name])

    def _report_unknown(self, name: str) -> None:
        if len(self.problems) >= _PROBLEMS_MAX:
            return
        is_early = len(self.problems) < _SUGGESTIONS_MAX
        suggestion = closest(name, self._written) if is_early else None
        is_listed = suggestion is None and len(self._written) <= _KEYS_LISTED_MAX
        valid = f"; valid keys: {', '.join(self._written)}" if is_listed else ""
        self.problems.append(Problem((*self.path, name), f"unknown key{valid}", suggestion))


def _bounds_as_spelled(error: OutOfRange, spelling: Spelling) -> str:
    if spelling.is_duration:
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
