"""Parse and format durations, sizes and counts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import typer

from tremula.limits.events import INTEGER_MAX
from tremula.values.units import format_duration, in_largest_unit, parse_duration, parse_seconds

_OLD_OPTIONS: Final = ("--ttl-ms", "--delay-ms", "--lease-ms", "--cooldown-ms", "--backoff-ms")
_SIZE: Final = re.compile(r"([0-9]{1,19})([A-Za-z]{0,3})")
_BYTES: Final = {
    "": 1,
    "B": 1,
    "KiB": 1 << 10,
    "MiB": 1 << 20,
    "GiB": 1 << 30,
    "TiB": 1 << 40,
    "KB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
}


def duration_option(*names: str, help: str, **more: Any) -> Any:
    """Declare an option that parses a duration such as `10m` to milliseconds."""
    return typer.Option(*names, parser=_duration, metavar="DURATION", help=help, **more)


def durations_option(*names: str, help: str) -> Any:
    """Declare an option that parses a list of durations such as `1s,10s,1m`."""
    return typer.Option(*names, parser=_durations, metavar="DURATION,...", help=help)


def seconds_option(*names: str, help: str, **more: Any) -> Any:
    """Declare an option that parses a duration of at least 0.1 s to seconds.

    The unit is optional.
    """
    return typer.Option(*names, parser=parse_seconds, metavar="DURATION", help=help, **more)


def with_units(words: Iterable[str]) -> Iterator[str]:
    """Rewrite the options of earlier releases: `--ttl-ms 5000` becomes `--ttl 5000ms`."""
    is_old = False
    rest = iter(words)
    for word in rest:
        name, equals, value = word.partition("=")
        if is_old:
            word, is_old = _in_ms(word), False
        elif name in _OLD_OPTIONS:
            word = name.removesuffix("-ms") + (equals and f"={_in_ms(value)}")
            is_old = not equals
        yield word
        if word == "--":
            yield from rest


def size_option(*names: str, help: str) -> Any:
    """Declare an option that parses a size such as `10MiB` to bytes."""
    return typer.Option(*names, parser=parse_size, metavar="SIZE", help=help)


def show_size(size: int | None) -> str | None:
    """Format a size in the largest binary unit that divides it."""
    if size is None:
        return None
    units = ((factor, unit) for unit, factor in _BYTES.items() if unit == "B" or "i" in unit)
    return in_largest_unit(size, units)


def with_durations(settings: Mapping[str, object]) -> dict[str, object]:
    """Format settings for display: `timeout_ms 5000` becomes `timeout 5s`."""
    shown: dict[str, object] = {}
    for name, value in settings.items():
        if "_ms" in name and isinstance(value, int):
            value = format_duration(value)
        elif "_ms" in name and isinstance(value, list):
            value = ", ".join(map(format_duration, value))
        shown[name.replace("_ms", "", 1)] = value
    return shown


def _duration(text: str) -> int:
    return 0 if text == "0" else parse_duration(text)


def _durations(text: str) -> list[int]:
    return [_duration(part.strip()) for part in text.split(",")]


def _in_ms(numbers: str) -> str:
    return ",".join(f"{number.strip()}ms" for number in numbers.split(","))


def parse_size(text: str) -> int:
    """Parse a size such as `10MiB` to bytes."""
    match = _SIZE.fullmatch(text)
    if match is None or match[2] not in _BYTES or not int(match[1]):
        raise ValueError(f"expected a size like 1000, 10MiB or 2GB, got {text!r}")
    size = int(match[1]) * _BYTES[match[2]]
    if size > INTEGER_MAX:
        raise ValueError(f"a size must be at most {INTEGER_MAX} bytes, got {text!r}")
    return size
