r"""JSON in which a time keeps its zone for typed readers, and is plain ISO 8601 for the others.

A writer rarely knows its reader, so the reader removes the suffix. To tell it from a user's string
that looks alike, its first bracket is escaped, which changes nothing for other JSON parsers:

    "2027-01-15T09:00:00+01:00\u005bEurope/Paris]"

`loads` returns such a time as a `PlainTime`: a string without the suffix, whose `exact` attribute
has the whole text for typed decoding. It finds them by parsing the document twice, with and without
the suffixes, and comparing the results.
"""

import json
import re
from collections.abc import Callable
from typing import Any, ClassVar, Final

from tremula.values import exact_json

_BRACKET: Final = r"\u005b"
_BRACKET_BYTES: Final = _BRACKET.encode()
_SUFFIXED: Final = rb'("[0-9][0-9T:.+-]{7,})\\u005b([^"\\]*\])"'


class ExactTime(str):
    """A time with its suffix, as it is written."""


class PlainTime(str):
    """A time without its suffix, as it is read."""

    exact: ExactTime
    is_in_use: ClassVar[bool] = False  # most processes read none, and need not search for one


def dumps(value: object) -> str:
    """Return compact JSON. Raises TypeError or ValueError. Hot path."""
    text = _dump(value)
    may_have_time = PlainTime.is_in_use or ']"' in text
    return _dump_parts(value) if may_have_time and has_exact_time(value) else text


def loads(text: str | bytes) -> Any:
    """Parse JSON for a reader. Hot path."""
    return _load(text, _plain_time)


def loads_exact(text: str | bytes, parse_float: Callable[[str], object] | None = None) -> Any:
    """Parse JSON that will be written again."""
    return _load(text, lambda plain, exact: ExactTime(exact), parse_float)


def as_read(data: Any) -> Any:
    """Return `loads(dumps(data))` for JSON data, which is faster without the text."""
    kind = type(data)
    if kind is dict:
        return {as_read(name): as_read(item) for name, item in data.items()}
    if kind is list:
        return list(map(as_read, data))
    return _plain_time(data.partition("[")[0], data) if kind is ExactTime else data


def has_suffix(text: str) -> bool:
    """Whether JSON has a time with a suffix."""
    body = text.encode()
    return without_suffixes(body) != body


def without_suffixes(body: bytes) -> bytes:
    """Return JSON for a reader with its own parser."""
    return re.sub(_SUFFIXED, rb'\1"', body) if _BRACKET_BYTES in body else body


def without_escapes(body: bytes) -> bytes:
    """Return the form of JSON whose checksums are in journals and unique keys."""
    return re.sub(_SUFFIXED, rb'\1[\2"', body) if _BRACKET_BYTES in body else body


def _dump(value: object) -> str:
    return exact_json.dumps(
        value, any_depth=False, ensure_ascii=False, allow_nan=False, separators=(",", ":")
    )


def has_exact_time(value: object) -> bool:
    """Whether JSON data contains a time that is written with a suffix."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return any(map(has_exact_time, value))
    return type(value) in (ExactTime, PlainTime)


def _dump_parts(value: object) -> str:
    if isinstance(value, dict):
        members = (f"{_dump_name(name)}:{_dump_parts(item)}" for name, item in value.items())
        return f"{{{','.join(members)}}}"
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_dump_parts, value))}]"
    if isinstance(value, PlainTime):  # an untyped reader passes it on
        value = value.exact
    text = _dump(value)
    return text.replace("[", _BRACKET, 1) if type(value) is ExactTime else text


def _dump_name(name: object) -> str:
    return _dump_parts(name if isinstance(name, str) else _dump(name))


def _load(
    text: str | bytes,
    as_time: Callable[[str, str], str],
    parse_float: Callable[[str], object] | None = None,
) -> Any:
    exact = json.loads(text, parse_float=parse_float)
    body = text.encode(errors="surrogatepass") if isinstance(text, str) else text
    if _BRACKET_BYTES not in body:
        return exact
    return _merge(json.loads(without_suffixes(body)), exact, as_time)


def _merge(plain: Any, exact: Any, as_time: Callable[[str, str], str]) -> Any:
    """Convert the strings in which the two forms of a document differ."""
    if isinstance(exact, list | tuple):
        return [_merge(short, full, as_time) for short, full in zip(plain, exact, strict=True)]
    if isinstance(exact, dict) and len(plain) == len(exact):
        return dict(_merge(list(plain.items()), list(exact.items()), as_time))
    return as_time(plain, exact) if isinstance(exact, str) and plain != exact else exact


def _plain_time(plain: str, exact: str) -> PlainTime:
    PlainTime.is_in_use = True
    time = PlainTime(plain)
    time.exact = ExactTime(exact)
    return time
