"""Parse and write JSON without changing its meaning.

Python's parser turns `10.00` into a float and `1e400` into infinity, accepts `NaN`, and drops the
first of two equal names. Here a number that Python would write differently stays a `Number`, and
the other cases raise ValueError.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from math import isfinite
from typing import Any, Final, NoReturn

_DIGITS_MAX: Final = 500  # converting an integer takes quadratic time
_COUNTED_AT_ONCE: Final = 65_536  # characters; split into short strings, they take 20 times as much


class Number:
    """A number in its original notation."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


class _HasNumber(Exception):
    """The standard encoder reached a `Number`."""


def dumps(
    value: object,
    *,
    default: Callable[[Any], object] | None = None,
    any_depth: bool = True,
    **options: Any,
) -> str:
    """Like `json.dumps`, but also writes `Number`. Other unknown types go to `default`.

    The standard encoder overflows the stack before the parser does. Without `any_depth`, that
    raises RecursionError, which keeps a program from storing what no reader could parse.
    """
    encoder = _encoder(default, **options)
    try:
        return encoder.encode(value)
    except _HasNumber:
        pass
    except RecursionError:
        if not any_depth:
            raise
    return _encode(value, encoder)


def count_values(text: str) -> int:
    """Count the commas and opening brackets outside of strings, much faster than decoding."""
    text = text.replace("\\\\", "").replace('\\"', "")
    count = quotes = 0
    for start in range(0, len(text), _COUNTED_AT_ONCE):
        parts = text[start : start + _COUNTED_AT_ONCE].split('"')
        count += sum(map("".join(parts[quotes % 2 :: 2]).count, ",[{"))
        quotes += len(parts) - 1
    return count


def dumps_in_steps(value: object, **options: Any) -> str:
    """Like `dumps`, but let other threads run: the standard encoder holds the GIL throughout."""
    return _encode(value, _encoder(None, **options))


def loads_in_steps(text: str | bytes) -> Any:
    """Like `json.loads`, but let other threads run while floats are converted."""
    return json.loads(text, parse_float=_plain_float)


def _plain_float(text: str) -> float:
    return float(text)  # the interpreter switches threads only in Python code


@lru_cache  # creating an encoder costs as much as writing a small value
def _encoder(default: Callable[[Any], object] | None, **options: Any) -> json.JSONEncoder:
    def foreign(item: object) -> object:
        if isinstance(item, Number):
            raise _HasNumber
        if default is None:
            raise TypeError(f"{type(item).__name__} cannot be encoded as JSON")
        return default(item)

    return json.JSONEncoder(default=foreign, **options)


def _encode(value: object, encoder: json.JSONEncoder) -> str:
    """Encode without recursion, so that everything that the parser accepts can be written."""
    parts: list[str] = []
    outermost = [value]  # so that a scalar needs no case of its own
    writers = {id(outermost): _write(outermost, encoder, parts)}  # a stack of the open containers
    while writers:
        nested = next(next(reversed(writers.values())), None)
        if nested is None:
            writers.popitem()
        elif id(nested) in writers:
            raise ValueError("Circular reference detected")  # as the standard encoder says
        else:
            writers[id(nested)] = _write(nested, encoder, parts)
    return "".join(parts[1:-1])


def _write(container: Any, encoder: json.JSONEncoder, parts: list[str]) -> Iterator[object]:
    """Append a container's text to `parts`. Yield each nested one where its text belongs."""
    is_object = isinstance(container, dict)
    parts.append("{" if is_object else "[")
    prefix = ""
    for item in container.items() if is_object else container:
        if is_object:
            name, item = item
            prefix = f"{prefix}{encoder.encode(str(name))}{encoder.key_separator}"
        parts.append(prefix)
        if type(item) is int or (type(item) is float and isfinite(item)):
            parts.append(repr(item))  # as the encoder writes it, in a fifth of the time
        elif isinstance(item, Number):
            parts.append(item.text)
        elif isinstance(item, (dict, list, tuple)):
            yield item
        else:
            parts.append(encoder.encode(item))
        prefix = encoder.item_separator
    parts.append("}" if is_object else "]")


def _integer(text: str) -> int | Number:
    return Number(text) if text == "-0" or len(text) > _DIGITS_MAX else int(text)


def _fraction(text: str) -> float | Number:
    value = float(text)
    return value if repr(value) == text else Number(text)


def refuse_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not valid JSON")


def unique_members(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    if len(found) < len(members):
        counts = Counter(name for name, _ in members)
        twice = next(name for name, count in counts.items() if count > 1)
        raise ValueError(f'the name "{twice}" appears twice in one object')
    return found


DECODER: Final = json.JSONDecoder(
    object_pairs_hook=unique_members,
    parse_constant=refuse_constant,
    parse_float=_fraction,
    parse_int=_integer,
)
"""Raises ValueError; a JSONDecodeError has the position."""
loads: Final = DECODER.decode
