"""Parse and format durations, sizes and counts."""

from collections.abc import Mapping
from typing import Any

import typer

from tremula.values.units import (
    UNITS_BYTES,
    format_duration,
    in_largest_unit,
    parse_duration,
    parse_seconds,
)
from tremula.values.units import parse_size as parse_size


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


def size_option(*names: str, help: str) -> Any:
    """Declare an option that parses a size such as `10MiB` to bytes."""
    return typer.Option(*names, parser=parse_size, metavar="SIZE", help=help)


def show_size(size: int | None) -> str | None:
    """Format a size in the largest binary unit that divides it."""
    if size is None:
        return None
    units = ((factor, unit) for unit, factor in UNITS_BYTES.items() if unit == "B" or "i" in unit)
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
