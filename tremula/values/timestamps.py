"""Parse timestamps as databases, programming languages and spreadsheets write them.

A timestamp that could mean several moments is refused, with the cause.
"""

import re
from datetime import datetime
from typing import Final

_MONTHS: Final = (
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
)  # fmt: skip
_WEEKDAY: Final = r"(?:(?:mon|tue|wed|thu|fri|sat|sun),? )?"
_YEAR: Final = r"(?P<year>\d{4})"
_MONTH: Final = f"(?P<month>{'|'.join(_MONTHS)})"
_DAY: Final = r"(?P<day>\d\d?)"
_CLOCK: Final = (
    r"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"(?: ?(?P<half>[ap]m)\b)?"
)
_ZONE: Final = r"(?: ?(?P<zone>[-+\[a-z].*))?"
_LAYOUTS: Final = (
    rf"{_YEAR}[-/.](?P<month>\d\d?)[-/.]{_DAY}(?:(?:T|,? ){_CLOCK}{_ZONE})?",
    rf"{_WEEKDAY}{_DAY}[- ]{_MONTH}[- ]{_YEAR}(?:,? {_CLOCK}{_ZONE})?",  # HTTP and e-mail
    rf"{_WEEKDAY}{_MONTH} {_DAY},? {_YEAR}(?:,? {_CLOCK}{_ZONE})?",  # JavaScript
    rf"{_WEEKDAY}{_MONTH} {_DAY} {_CLOCK} {_YEAR}{_ZONE}",  # C and git
    rf"{_WEEKDAY}{_MONTH} {_DAY} {_CLOCK}{_ZONE} {_YEAR}",  # Java and `date`
)
_OFFSET: Final = (
    r"(?:Z|UTC|GMT|(?:UTC|GMT)?(?P<sign>[-+])(?P<hours>\d\d|\d(?!\d))"
    r"(?::?(?P<minutes>[0-5]\d)(?::?(?P<seconds>[0-5]\d))?)?)"
    # Java, JavaScript and Go repeat the offset as a name. Go also adds its monotonic clock.
    r"(?:\[[^]]+\]| \(.+\)|(?<=\d) (?:[a-z]{3,5}|[-+]\d+))?(?: m=[-+][\d.]+)?"
)
# `fromisoformat` would misread some of these: 1767101100000 as a day in 1767, and 10.30 as 10:00.
_CAUSES: Final = {
    r"\d\d?([-/.])\d\d?\1\d\d.*": "the order of day and month is unknown, so begin with the year",
    r"\d{5,7}(\.\d+)?|\d{9,}(\.\d+)?": "a number could count days, seconds or milliseconds",
    r"\d{4}-\d\d-\d\d.\d\d?(:\d\d)?[.,]\d.*": "separate hours, minutes and seconds with colons",
}
_FLAGS: Final = re.ASCII | re.IGNORECASE


class InvalidTimestamp(ValueError):
    """The text is recognizably a timestamp, but of no single moment. The message says why."""


def parse_timestamp(text: str) -> datetime:
    """Return the moment, which is naive if the text has no zone. Raises ValueError."""
    return datetime.fromisoformat(to_iso(text))


def to_iso(text: str) -> str:
    """Rewrite a timestamp or a date in ISO 8601, without rounding it. Raises ValueError."""
    text = " ".join(text.split())
    for layout in _LAYOUTS:
        if found := re.fullmatch(layout, text, _FLAGS):
            return _join(found)
    for pattern, cause in _CAUSES.items():
        if re.fullmatch(pattern, text, _FLAGS):
            raise InvalidTimestamp(cause)
    datetime.fromisoformat(text)  # its other forms, such as 20260102T100000Z
    return text


def quote_with_cause(value: object) -> str:
    """Quote a refused value for an error message, with the cause if it resembles a timestamp."""
    try:
        to_iso(str(value))
    except ValueError as error:
        if isinstance(error, InvalidTimestamp):
            return f"{value!r} ({error})"
    return repr(value)


def _join(found: re.Match[str]) -> str:
    month = found["month"].lower()
    if month in _MONTHS:
        month = str(_MONTHS.index(month) + 1)
    iso = f"{found['year']}-{month:0>2}-{found['day']:0>2}"
    if found["hour"]:
        iso += f"T{_hour(found):02}:{found['minute']}:{found['second'] or '00'}"
    if found["fraction"]:
        iso += f".{found['fraction']}"
    if found["zone"]:
        iso += _offset(found["zone"])
    try:
        datetime.fromisoformat(iso)
    except ValueError as error:
        raise InvalidTimestamp(str(error)) from None
    return iso


def _hour(found: re.Match[str]) -> int:
    hour = int(found["hour"])
    if not found["half"]:
        return hour
    if not 1 <= hour <= 12:
        raise InvalidTimestamp("with AM or PM, the hour must be in 1..12")
    return hour % 12 + (12 if found["half"].lower() == "pm" else 0)


def _offset(zone: str) -> str:
    found = re.fullmatch(_OFFSET, zone, _FLAGS)
    if found is None:  # CST is used in Chicago, Havana and Shanghai
        raise InvalidTimestamp(f"the zone must be UTC or an offset like +01:00, not {zone!r}")
    if not found["sign"]:
        return "Z"
    offset = f"{found['sign']}{found['hours']:0>2}:{found['minutes'] or '00'}"
    if found["seconds"]:
        offset += f":{found['seconds']}"
    return "Z" if offset == "+00:00" else offset
