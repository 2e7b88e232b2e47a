"""The exact notation for times, which keeps what ISO 8601 and a float of seconds lose.

2027-10-31T02:30:00+01:00[Europe/Paris][_fold=1]    the suffixes of RFC 9557
PT86399999999999.999999S                            too many digits for a float
"""

import re
from datetime import datetime, time, timedelta
from typing import Any, Final
from zoneinfo import ZoneInfo

from tremula.values.zoned_json import ExactTime, PlainTime

_FOLD: Final = "[_fold=1]"
_SECONDS: Final = re.compile(r"(-?)PT([0-9]+)\.([0-9]{6})S")
_EXACT_AS_FLOAT: Final = timedelta(seconds=2**32)  # 136 years


def zone_rules(moment: datetime | time) -> object:
    """Return the name of the zone or else its tzinfo, or None if the UTC offset says it all."""
    zone = moment.tzinfo
    if zone is None or zone.utcoffset(None) is not None:
        return None
    if hasattr(zone, "localize"):  # pytz, whose arithmetic keeps the offset
        return None
    return getattr(zone, "key", None) or zone


def with_suffixes(moment: datetime | time) -> ExactTime | None:
    """Return the exact notation, or None if ISO 8601 says it all."""
    rules = zone_rules(moment)
    zone = f"[{rules}]" if isinstance(rules, str) else ""
    suffixes = zone + _FOLD if moment.fold else zone
    return ExactTime(moment.isoformat() + suffixes) if suffixes else None


def parse_moment(kind: type[datetime] | type[time], text: Any) -> datetime | time:
    """Parse ISO 8601 with optional suffixes. Raises TypeError or ValueError."""
    if isinstance(text, PlainTime):
        text = text.exact
    if not (isinstance(text, str) and text.endswith("]")):
        return kind.fromisoformat(text)
    iso, _, name = text.removesuffix(_FOLD).removesuffix("]").partition("[")
    moment = kind.fromisoformat(iso).replace(fold=int(text.endswith(_FOLD)))
    if not name:
        return moment
    try:
        zone = ZoneInfo(name)
    except KeyError, OSError:
        raise ValueError(f"unknown time zone {name!r}: check it, or install tzdata") from None
    local = moment.replace(tzinfo=zone)
    if isinstance(moment, datetime) and moment.utcoffset() not in (None, local.utcoffset()):
        return moment.astimezone(zone)  # the zone's rules have changed: keep the instant
    return local


def exact_seconds(duration: timedelta) -> float | str:
    if abs(duration) < _EXACT_AS_FLOAT:
        return duration.total_seconds()
    sign = "-" if duration < timedelta(0) else ""
    seconds, rest = divmod(abs(duration), timedelta(seconds=1))
    return f"{sign}PT{seconds}.{rest.microseconds:06}S"


def parse_timedelta(data: Any) -> timedelta:
    """Parse a number of seconds, or the result of `exact_seconds`."""
    match = _SECONDS.fullmatch(data) if isinstance(data, str) else None
    if match is None:
        return timedelta(seconds=data)
    sign, seconds, microseconds = match.groups()
    return timedelta(microseconds=int(sign + seconds + microseconds))
