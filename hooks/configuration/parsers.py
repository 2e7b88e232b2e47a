"""The value types that several configuration keys share. Pure code, no I/O."""

import re
import reprlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from hooks.configuration.tables import (
    OutOfRange,
    Parser,
    TableReader,
    describe_range,
    invalid,
    parser,
)
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.events.topics import (
    closest,
    is_reserved,
    validate_name,
    validate_pattern,
    validate_topic,
)
from tremula.limits.events import INTEGER_MAX

_HANDLER_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_LABEL: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._/-]{0,61}[A-Za-z0-9])?")
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def expected(kind: str, value: object) -> str:
    """Return the message for a value of the wrong kind. Do not use it for possible secrets."""
    return f"expected {kind}, got {reprlib.repr(value)}"


@parser("string")
def any_string(value: object, reader: TableReader) -> str:
    """Accept a string, even an empty one."""
    if not isinstance(value, str):
        raise ValueError(expected("a string", value))
    return value


@parser("string")
def string(value: object, reader: TableReader) -> object:
    """Accept a non-empty string without NUL characters."""
    if not _is_string(value):
        raise ValueError("expected a non-empty string")
    return value


def _is_string(value: object) -> bool:
    return isinstance(value, str) and value != "" and "\0" not in value


@parser("boolean")
def boolean(value: object, reader: TableReader) -> bool:
    """Accept true or false."""
    if not isinstance(value, bool):
        raise ValueError(expected("true or false", value))
    return value


@parser("array of strings")
def strings(value: object, reader: TableReader) -> tuple[str, ...]:
    """Accept an array of distinct non-empty strings."""
    if not isinstance(value, list | tuple) or not all(map(_is_string, value)):
        raise ValueError("expected an array of non-empty strings")
    for index, each in enumerate(value):
        if each in value[:index]:
            raise ValueError(f'"{each}" is listed twice')
    return tuple(value)


@parser("array")
def _any_array(value: object, reader: TableReader) -> object:
    if not isinstance(value, list | tuple):
        raise ValueError(expected("an array", value))
    return value


def array(item: Parser, whole: Parser = _any_array) -> Parser:
    """Return the parser of an array that `whole` accepts and whose items `item` accepts."""

    def parse(value: object, reader: TableReader) -> tuple[object, ...]:
        items = TableReader({}, {}, limits=reader.limits)
        for index, each in enumerate(whole.parse(value, reader)):
            items.read(index, item, each)
        return tuple(items.valid_values().values())

    return Parser(f"array of {item.type}s", parse, keys=item.keys)


def is_integer(value: object, minimum: int, maximum: int | None) -> bool:
    """Return whether a value is an integer within inclusive bounds. A boolean is not."""
    if not isinstance(value, int) or isinstance(value, bool):
        return False
    return minimum <= value and (maximum is None or value <= maximum)


def integer(
    minimum: int, maximum: Callable[[HookLimits], int] | int | None = INTEGER_MAX
) -> Parser:
    """Return the parser of a bounded integer. The maximum may depend on the node's limits."""

    def maximum_under(limits: HookLimits) -> int | None:
        return maximum(limits) if callable(maximum) else maximum

    def parse(value: object, reader: TableReader) -> object:
        bound = maximum_under(reader.limits)
        if not is_integer(value, minimum, bound):
            message = expected(f"an integer {describe_range(minimum, bound)}", value)
            raise OutOfRange(message, minimum, bound)
        return value

    return Parser("integer", parse, (minimum, maximum_under(DEFAULT_LIMITS)))


def choice(options: Iterable[str], hints: Mapping[str, str] | None = None) -> Parser:
    """Return the parser that picks one of some strings or of the members of a `StrEnum`. `hints`
    explains plausible values that are not valid."""
    by_name = {str(each): each for each in options}
    listed = ", ".join(f'"{name}"' for name in by_name)

    def parse(value: object, reader: TableReader) -> object:
        if not isinstance(value, str):
            raise ValueError(expected(f"one of {listed}", value))
        if value in by_name:
            return by_name[value]
        if hints and value in hints:
            raise ValueError(hints[value])
        raise invalid(expected(f"one of {listed}", value), closest(value, by_name))

    return Parser(f"one of {listed}", parse)


def size_problem(value: str, bytes_max: int) -> str | None:
    """Return a message if a string is longer than `bytes_max` in UTF-8."""
    size = len(value.encode(errors="replace"))
    return f"has {size:,} bytes; the limit is {bytes_max:,}" if size > bytes_max else None


def short_string(bytes_max: int) -> Parser:
    """Return the parser of a non-empty string of at most `bytes_max` bytes."""
    return string.checked(lambda value: size_problem(value, bytes_max))


def _validated(validate: Callable[[object, None], str | None]) -> Parser:
    """Wrap a validator of `pubsub`. Its messages need no label, because they follow the key."""
    return string.checked(lambda value: validate(value, None))


def _reserved_problem(value: str) -> str | None:
    return 'the prefix "hooks." is reserved for the cluster' if is_reserved(value) else None


def _target_topic_problem(value: str) -> str | None:
    is_prefix = value.endswith(".>") and "*" not in value
    return validate_pattern(value) if is_prefix else validate_topic(value)


path_string: Final = string._replace(is_path=True)
resource_name: Final = _validated(validate_name)
user_topic: Final = _validated(validate_topic).checked(_reserved_problem)
user_pattern: Final = _validated(validate_pattern).checked(_reserved_problem)
target_topic: Final = string.checked(_target_topic_problem).checked(_reserved_problem)
"""A topic, or `PREFIX.>`, where the event's own topic or name replaces the `>`."""


@parser("string")
def handler_name(value: object, reader: TableReader) -> str:
    """Accept the name of a handler or of a veto rule."""
    bytes_max = reader.limits.handler_name_bytes_max
    if not isinstance(value, str) or not _HANDLER_NAME.fullmatch(value) or len(value) > bytes_max:
        raise ValueError(
            f"expected 1 to {bytes_max} of the characters A-Z a-z 0-9 . _ -,"
            " starting with a letter or digit"
        )
    return value


@parser("table of strings")
def string_table(value: object, reader: TableReader) -> dict[str, str]:
    """Accept a table whose keys and values are strings."""
    if not isinstance(value, Mapping) or not all(
        isinstance(part, str) for pair in value.items() for part in pair
    ):
        raise ValueError('expected a table of strings, such as { name = "value" }')
    return dict(value)


def sorted_items(table: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Convert a table to a hashable form that does not depend on its order."""
    return tuple(sorted(table.items()))


def check_count(items: Sequence[object] | Mapping[str, object], noun: str, maximum: int) -> None:
    """Raise `ValueError` if there are too many items."""
    if len(items) > maximum:
        raise ValueError(f"has {len(items)} {noun}; the limit is {maximum}")


@parser("table of strings")
def node_labels(value: object, reader: TableReader) -> dict[str, str]:
    """Accept the labels of a node or of a selector."""
    labels: dict[str, str] = string_table.parse(value, reader)
    for part in (*labels, *labels.values()):
        if not _LABEL.fullmatch(part):
            raise ValueError(
                f"{part!r}: expected 1 to 63 of the characters A-Z a-z 0-9 . _ / -,"
                " starting and ending with a letter or digit"
            )
    check_count(labels, "labels", reader.limits.labels_max)
    return labels


@parser("array of strings")
def variable_names(value: object, reader: TableReader) -> tuple[str, ...]:
    """Accept the names of environment variables."""
    if not isinstance(value, list | tuple) or not all(
        isinstance(name, str) and _VARIABLE.fullmatch(name) for name in value
    ):
        raise ValueError("expected an array of environment variable names")
    check_count(value, "names", reader.limits.environment_names_max)
    return tuple(value)
