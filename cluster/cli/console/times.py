"""Parse and format times in the local time zone."""

import time
from datetime import date, datetime, timedelta

import typer

from tremula.values.timestamps import quote_with_cause, to_iso
from tremula.values.units import parse_duration


def parse_time(text: str, now_ms: int | None = None, *, is_end: bool = False) -> int | None:
    """Parse a time, date or age to milliseconds since the epoch, or return None.

    With `is_end`, a date means the end of that day.
    """
    try:
        now_ms = time.time_ns() // 1_000_000 if now_ms is None else now_ms
        return max(0, now_ms - parse_duration(text))
    except ValueError:
        pass
    try:
        iso = to_iso(text)
        return max(0, _end_of_day(iso) if is_end else wall_ms_of(datetime.fromisoformat(iso)))
    except ValueError, OverflowError, OSError:
        return None


def parse_time_option(option: str, text: str | None) -> int | None:
    """Parse the value of `--since` or `--until`."""
    if text is None:
        return None
    wall_ms = parse_time(text, is_end=option == "--until")
    if wall_ms is None:
        raise typer.BadParameter(
            f"{option}: expected a time like 2026-01-31T12:00 or an age like 10m,"
            f" got {quote_with_cause(text)}"
        )
    return wall_ms


def show_time(wall_ms: int) -> str:
    """Format a time with milliseconds, and with its date unless that is today."""
    moment = datetime.fromtimestamp(wall_ms / 1000)
    if moment.date() == date.today():
        return moment.time().isoformat("milliseconds")
    return moment.isoformat(" ", "milliseconds")


def _end_of_day(text: str) -> int:
    try:
        day = date.fromisoformat(text)
    except ValueError:  # it includes a time of day
        return wall_ms_of(datetime.fromisoformat(text))
    return wall_ms_of(datetime.combine(day + timedelta(days=1), datetime.min.time())) - 1


def wall_ms_of(moment: datetime) -> int:
    return int(moment.timestamp() * 1_000)
