"""JSON that is read and written again without a change of meaning.

Python's own reader makes a binary fraction of `10.00`, infinity of `1e400`, takes `NaN`, and of two
equal names it forgets the first. Here a number that Python would write in another way stays a
`Number`, and the rest is a ValueError.
"""

import json
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NoReturn

_DIGITS_MAX: Final = 500  # converting an integer takes quadratic time


class Number:
    """A number as it was written."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


class _HasNumber(Exception):
    """Python's own writer met one."""


def dumps(value: object, *, default: Callable[[Any], object] | None = None, **options: Any) -> str:
    """`json.dumps`, which also writes the numbers of `loads`; what else it does not know goes
    through `default`."""
    encoder = _encoder(default, **options)
    try:
        return encoder.encode(value)
    except _HasNumber:
        return _written(value, encoder)


def count_values(text: str) -> int:
    """Count the commas and opening brackets outside of strings, much faster than decoding."""
    parts = text.replace("\\\\", "").replace('\\"', "").split('"')
    return sum(map("".join(parts[::2]).count, ",[{"))


@lru_cache  # making one takes as long as writing a small value
def _encoder(default: Callable[[Any], object] | None, **options: Any) -> json.JSONEncoder:
    def foreign(item: object) -> object:
        if isinstance(item, Number):
            raise _HasNumber
        if default is None:
            raise TypeError(f"{type(item).__name__} is no JSON")
        return default(item)

    return json.JSONEncoder(default=foreign, **options)


def _written(value: object, encoder: json.JSONEncoder) -> str:
    if isinstance(value, Number):
        return value.text
    if isinstance(value, dict):
        members = (
            f"{encoder.encode(str(name))}{encoder.key_separator}{_written(each, encoder)}"
            for name, each in value.items()
        )
        return f"{{{encoder.item_separator.join(members)}}}"
    if isinstance(value, list | tuple):
        return f"[{encoder.item_separator.join(_written(each, encoder) for each in value)}]"
    return encoder.encode(value)


def _integer(text: str) -> int | Number:
    return Number(text) if text == "-0" or len(text) > _DIGITS_MAX else int(text)


def _fraction(text: str) -> float | Number:
    value = float(text)
    return value if repr(value) == text else Number(text)


def _constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON")


def _object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    if len(found) < len(members):
        counts = Counter(name for name, _ in members)
        twice = next(name for name, count in counts.items() if count > 1)
        raise ValueError(f'the name "{twice}" stands twice in one object')
    return found


DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_object,
    parse_constant=_constant,
    parse_float=_fraction,
    parse_int=_integer,
)
"""Its errors are ValueErrors; a JSONDecodeError has the place."""
loads: Final = DECODER.decode
