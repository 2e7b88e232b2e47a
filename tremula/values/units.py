"""Parse and format human-readable durations and sizes: `500ms`, `90s`, `1.5h`, `1h30m`, `7d`."""

import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Final, Literal

from tremula.limits.events import INTEGER_MAX

Duration = str | timedelta
"""A duration in the Python API: a string such as "1h30m", or a timedelta."""

UNITS_MS: Final = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
EXPECTED_DURATION: Final = "a duration like 90s, 10m, 1h30m or 7d"
DURATION_CHARS_MAX: Final = 64  # more than enough to use every unit once
SECONDS_MIN: Final = 0.1
SECONDS_MAX: Final = 10**9  # 31 years; Python's timers overflow at ten times that

_SIZE: Final = re.compile(r"([0-9]{1,19})([A-Za-z]{0,3})")
UNITS_BYTES: Final = {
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
_PART: Final = re.compile(r"([0-9]{1,19})(?:\.([0-9]{1,9}))?(ms|s|m|h|d)")
_DURATION: Final = re.compile(f"({_PART.pattern})+")


def parse_duration(text: str) -> int:
    """Return a duration in milliseconds. Raises ValueError if it is invalid."""
    if len(text) > DURATION_CHARS_MAX:
        raise ValueError(f"a duration has at most {DURATION_CHARS_MAX} characters, got {len(text)}")
    if _DURATION.fullmatch(text) is None:
        raise ValueError(f"expected {EXPECTED_DURATION}, got {text!r}")
    ms = sum(
        int(whole + part) * UNITS_MS[unit] // 10 ** len(part)
        for whole, part, unit in _PART.findall(text)
    )
    if ms > INTEGER_MAX:
        raise ValueError(f"a duration is at most {INTEGER_MAX}ms, got {text!r}")
    return ms


def parse_seconds(value: str | float) -> float:
    """Return a timeout in seconds, given as a duration or a number. Raises ValueError."""
    try:
        seconds = float(value)
    except ValueError:
        seconds = parse_duration(str(value)) / 1_000
    if not seconds >= SECONDS_MIN:
        raise ValueError(f"{value} is too short: the minimum is {SECONDS_MIN} s")
    if seconds > SECONDS_MAX:
        raise ValueError(f"{value} is too long: the maximum is {SECONDS_MAX} s")
    return seconds


def in_ms(name: str, duration: Duration | Literal[0] | None) -> int | None:
    """Return the milliseconds of the argument `name`. Raises ValueError if it is invalid."""
    if duration is None:
        return None
    if isinstance(duration, timedelta):
        if duration < timedelta(0):
            raise ValueError(f"{name}: a duration cannot be negative, got -{-duration}")
        return _rounded_up_ms(duration)
    if duration in (0, "0") and duration is not False:  # zero needs no unit
        return 0
    if not isinstance(duration, str):
        raise ValueError(f"{name}: expected {EXPECTED_DURATION}, got {duration!r}")
    try:
        return parse_duration(duration)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def delay_in_ms(name: str, delay: Duration | None) -> int | None:
    """Like `in_ms`, for the time until something is due. That is zero once it has passed."""
    if isinstance(delay, timedelta):
        delay = max(delay, timedelta(0))
    elif isinstance(delay, str) and delay.startswith("-") and _DURATION.fullmatch(delay[1:]):
        delay = timedelta(0)
    return in_ms(name, delay)


def as_duration(ms: int | None) -> Duration | None:
    """Return milliseconds in the form that the client's arguments take."""
    return None if ms is None else f"{ms}ms"


def as_keywords(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each field `NAME_ms` with the client's keyword `NAME`.

    Raises ValueError if both have a value.
    """
    keywords = {name: value for name, value in fields.items() if not name.endswith("_ms")}
    for field, ms in fields.items():
        if ms is None or (name := field.removesuffix("_ms")) == field:
            continue
        if keywords.get(name) is not None:
            raise ValueError(f"pass either {name} or {field}, not both")
        keywords[name] = [*map(as_duration, ms)] if isinstance(ms, list) else as_duration(ms)
    return keywords


def _rounded_up_ms(duration: timedelta) -> int:
    """Round up, so that nothing ends early and a short duration does not become zero."""
    ms, rest = divmod(duration, timedelta(milliseconds=1))
    return ms + 1 if rest else ms


def backoff_in_ms(backoff: Duration | Iterable[Duration]) -> list[int]:
    """Return the milliseconds of one delay or of several. Raises ValueError."""
    delays = [backoff] if isinstance(backoff, Duration) else backoff
    return [in_ms("backoff", delay) or 0 for delay in delays]


def in_seconds(duration: float | Duration) -> float:
    """Return the seconds of a duration, which may be a number of seconds. Raises ValueError."""
    if isinstance(duration, Duration):
        return (in_ms("duration", duration) or 0) / 1_000
    return duration


def format_timedeltas(setting: Any) -> Any:
    """Replace each timedelta in a setting, or in a list or dict of them, with its string."""
    if isinstance(setting, timedelta):
        sign = "-" if setting < timedelta(0) else ""  # refused where the setting is parsed
        return sign + format_duration(_rounded_up_ms(abs(setting)))
    if isinstance(setting, dict):
        return {name: format_timedeltas(value) for name, value in setting.items()}
    if type(setting) in (list, tuple):
        return type(setting)(map(format_timedeltas, setting))
    return setting


def format_duration(ms: int) -> str:
    """Format a duration in the largest unit that divides it exactly."""
    return in_largest_unit(ms, ((factor, unit) for unit, factor in UNITS_MS.items()))


def in_largest_unit(value: int, units: Iterable[tuple[int, str]]) -> str:
    """Format a value in the largest unit that divides it. Zero uses the smallest unit."""
    fitting = [(factor, unit) for factor, unit in units if value % factor == 0]
    factor, unit = max(fitting) if value else min(fitting)
    return f"{value // factor}{unit}"


def format_size(size: int) -> str:
    """Format a number of bytes, rounded: `512 B`, `1.5 KiB`, `20.0 GiB`."""
    exponent = min(max(size.bit_length() - 1, 0) // 10, 4)
    return f"{size / 1024**exponent:.1f} {'KMGT'[exponent - 1]}iB" if exponent else f"{size} B"


def parse_size(text: str) -> int:
    """Parse a size such as `10MiB` to bytes."""
    match = _SIZE.fullmatch(text)
    if match is None or match[2] not in UNITS_BYTES or not int(match[1]):
        raise ValueError(f"expected a size like 1000, 10MiB or 2GB, got {text!r}")
    size = int(match[1]) * UNITS_BYTES[match[2]]
    if size > INTEGER_MAX:
        raise ValueError(f"a size must be at most {INTEGER_MAX} bytes, got {text!r}")
    return size
