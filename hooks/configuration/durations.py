"""Accept `timeout = "5s"` for `timeout_ms = 5000`.

Every key with `_ms` in its name has a second spelling without it, which takes a duration string.
Pure code, no I/O.
"""

from collections.abc import Iterable
from typing import NamedTuple

from tremula.values.units import parse_duration


class Translated(NamedTuple):
    """The result of `translate`."""

    spellings: dict[str, str]  # the spelling that the table used, by `_ms` key
    problems: dict[str, str]  # messages, by the spelling that the table used


def without_unit(keys: Iterable[str]) -> dict[str, str]:
    """Map the duration spelling of each `_ms` key to that key."""
    return {key.replace("_ms", "", 1): key for key in keys if "_ms" in key}


def translate(table: dict[str, object], keys: Iterable[str]) -> Translated:
    """Replace the durations in `table` with their `_ms` keys, in place."""
    result = Translated({}, {})
    for name, key in without_unit(keys).items():
        if name not in table:
            continue
        value = table.pop(name)
        try:
            if not isinstance(value, str):
                raise ValueError(f'expected a duration such as "5s"; {key} takes milliseconds')
            milliseconds = parse_duration(value)
        except ValueError as error:
            result.problems[name] = str(error)
            continue
        if key in table:
            result.problems[name] = f"cannot be combined with {key}, which is the same setting"
        table[key] = milliseconds
        result.spellings[key] = name
    return result
