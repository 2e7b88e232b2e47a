"""The `backoff` of functions, commands and webhooks. Pure code, no I/O."""

from dataclasses import dataclass
from typing import Any

from hooks.configuration.parsers import integer
from hooks.configuration.spellings import BACKOFF
from hooks.configuration.tables import TableReader, parser, setting
from hooks.configuration.type_settings import TypeSettings
from hooks.limits import RETRY_DELAY_MS_MAX, RETRY_DELAYS_MAX
from tremula.jobs.validation import backoff_problem
from tremula.values.units import format_duration, parse_duration


@parser("array of durations")
def _retry_delays(value: Any, reader: TableReader) -> tuple[int, ...]:
    try:
        pauses = tuple(parse_duration(each) for each in value)
    except TypeError, ValueError, AttributeError:
        raise ValueError('expected an array of durations, such as ["5s", "5m"]') from None
    if len(pauses) > RETRY_DELAYS_MAX or max(pauses, default=0) > RETRY_DELAY_MS_MAX:
        longest = format_duration(RETRY_DELAY_MS_MAX)
        raise ValueError(f"expected at most {RETRY_DELAYS_MAX} pauses, each of at most {longest}")
    return pauses


def backoff_setting(default: tuple[int, ...]) -> tuple[int, ...]:
    description = "The delay between attempts, or up to 100 delays, of which the last one repeats."
    return setting(_retry_delays, default, description, spelling=BACKOFF)


@dataclass(frozen=True, slots=True, kw_only=True)
class BackoffSettings(TypeSettings):
    """The settings of a type whose handlers may replace the standard backoff."""

    retry_pauses: tuple[int, ...] = backoff_setting(())
    backoff_max_ms: int | None = setting(
        integer(1, RETRY_DELAY_MS_MAX),
        None,
        "The first delay of `backoff`, or else 1 s, doubles up to this, with jitter.",
    )


def check_backoff(reader: TableReader) -> None:
    """Apply the rule that jobs have for `backoff` with `backoff_max`."""
    values = reader.values
    if problem := backoff_problem(values.get("retry_pauses"), values.get("backoff_max_ms")):
        reader.problem("retry_pauses", problem)
