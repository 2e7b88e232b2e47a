"""Find mistakes in a function's schedules before a cluster sees them."""

from collections.abc import Iterator
from typing import Any
from zoneinfo import available_timezones

from tremula.jobs.periodic import decode_schedules
from tremula.shadowing import find, has_full_distribution


def timing_problems(encoded: str) -> Iterator[str]:
    """Check `Policy.schedules` with the node's parser. `tremula-client` can check only zones."""
    for schedule in decode_schedules(encoded):
        check: Any = _check_zone
        if has_full_distribution():
            check = find("hooks.schedules.timing:parse")
        try:
            check(schedule.timing)
        except ValueError as problem:
            yield f"schedule: {problem}"


def _check_zone(timing: dict[str, Any]) -> None:
    known = available_timezones()  # empty on a machine without time zone data
    if known and timing["zone"] not in known:
        raise ValueError(f'zone: expected a name like "Europe/Riga", got {timing["zone"]!r}')
