"""Validate cron expressions, and rewrite cronie's extensions in the syntax of cronsim.

Schedules store the rewritten expression, so its readers need only cron's own syntax.
"""

import re
from hashlib import blake2b
from typing import Final

from cronsim.cronsim import (
    FIELD_NAMES,
    RANGES,
    SYMBOLIC_DAYS,
    SYMBOLIC_MONTHS,
    CronSimError,
    Field,
)

from tremula.events.topics import did_you_mean

ALIASES: Final = {
    "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *", "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0", "@daily": "0 0 * * *", "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}  # fmt: skip
_FIELDS: Final = (Field.MINUTE, Field.HOUR, Field.DAY, Field.MONTH, Field.DOW)
_NAMES: Final = {Field.MONTH: SYMBOLIC_MONTHS, Field.DOW: SYMBOLIC_DAYS}
_UNITS: Final = {Field.MINUTE: "m", Field.HOUR: "h", Field.DAY: "d"}
_RANDOM: Final = re.compile(r"(\w*)~(\w*)")
_RANGE: Final = re.compile(r"(\w+)-(\w+)(?:/0*([1-9][0-9]*))?")
_STEP: Final = re.compile(r"(.+)/([0-9]+)")


def normalize(expression: str, seed: str) -> str:
    """Return the five fields of an expression or alias. Raises ValueError with a message for users.

    `seed` decides the value of each random range, such as `0~59`.
    """
    text = ALIASES.get(expression.strip().lower(), expression)
    if text.startswith("@"):
        why = f"there are {', '.join(ALIASES)}{did_you_mean(text, ALIASES)}"
        if text == "@reboot":
            why = "a cluster is not rebooted"
        raise ValueError(f"{text} is not supported: {why}")
    parts = text.split()
    if len(parts) != len(_FIELDS):
        hint = "; for seconds, use an interval" if len(parts) == 6 else ""
        raise ValueError(
            f"expected five fields (minute hour day month weekday), not {len(parts)}{hint}"
        )
    try:
        return " ".join(
            ",".join(_normalize_term(field, term, seed) for term in part.split(","))
            for field, part in zip(_FIELDS, parts, strict=True)
        )
    except ValueError as problem:
        raise ValueError(f'"{text}": {problem}') from None


def step_warning(expression: str | None) -> str | None:
    """Warn about a step that is larger than its range, in a normalized expression.

    Cron accepts `*/90` as minutes, but starts counting again every hour.
    """
    for field, part in zip(_FIELDS, (expression or "").split(), strict=False):
        for term in part.split(","):
            found, values = _STEP.fullmatch(term), field.parse(term.upper())
            if found is None or len(values) > 1 or "L" in term.upper().removeprefix("JUL"):
                continue
            step, (value,) = int(found[2]), values
            if step == 1 or (found[1] == "*" and step == len(RANGES[field])):
                continue  # `*/60` does fire every 60 minutes
            warning = f'"{term}" matches only {FIELD_NAMES[field]} {value}: the step is too large'
            if found[1] == "*" and field in _UNITS:
                warning += f'; for an interval, use "{step}{_UNITS[field]}" instead of cron syntax'
            return warning
    return None


def _normalize_term(field: Field, term: str, seed: str) -> str:
    try:
        if found := _RANDOM.fullmatch(term.upper()):
            return _pick(field, found[1], found[2], seed)
        found = _RANGE.fullmatch(term.upper())
        normalized = (found and _rewrite_range(field, *found.groups())) or term
        field.parse(normalized.upper())
    except CronSimError:
        raise ValueError(f"bad {FIELD_NAMES[field]}: {_explain(field, term)}") from None
    return normalized


def _pick(field: Field, first: str, last: str, seed: str) -> str:
    """Choose a value of a random range. Unlike cronie's choice, it survives a restart."""
    low = field.int(first) if first else RANGES[field][0]
    high = field.int(last) if last else RANGES[field][-1]
    if low > high:
        raise CronSimError
    digest = blake2b(f"{field.name}:{seed}".encode(errors="replace"), digest_size=8).digest()
    return str(low + int.from_bytes(digest) % (high - low + 1))


def _rewrite_range(field: Field, first: str, last: str, step: str | None) -> str | None:
    """Rewrite a range that cronie accepts and cronsim does not. Return None for any other."""
    low, maximum = field.int(first), RANGES[field][-1]
    if step and last.isdecimal() and int(last) > maximum:
        highest = int(last) - (int(last) - low) % int(step)  # `1-60/2` ends at 59
        return f"{first}-{maximum}/{step}" if highest <= maximum else None
    high = field.int(last)
    if low <= high:
        return None
    if field is Field.DOW and high == 0 and not step:
        return f"{low}-7"  # Sunday is both 0 and 7
    raise ValueError(
        f'bad {FIELD_NAMES[field]}: "{first}-{last}" is an empty range;'
        f' to wrap around, write "{low}-{maximum},{RANGES[field][0]}-{high}"'
    )


def _explain(field: Field, term: str) -> str:
    """Say what the field accepts instead of an invalid term."""
    if term == "?":
        return 'write "*" for any value'
    values = f"{RANGES[field][0]}-{RANGES[field][-1]}"
    if names := _NAMES.get(field):
        values += f" or {names[0]}-{names[-1]}"
    return f'expected *, N, N-M, N-M/STEP or N~M with values in {values}, not "{term}"'
