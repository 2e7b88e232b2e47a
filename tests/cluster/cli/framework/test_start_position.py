"""Parsing and formatting of times, durations and log positions."""

import time
from datetime import datetime

import pytest
import typer

from cluster.cli.console.times import parse_time, show_time
from cluster.cli.framework.start_position import parse_start

NOW_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("latest", "latest"),
        ("earliest", "earliest"),
        ("17", 17),
        ("10m", ["time", NOW_MS - 600_000]),
        ("7d", ["time", NOW_MS - 7 * 86_400_000]),
        ("2023-11-14T22:13:20+00:00", ["time", NOW_MS]),
        ("2023-11-14T22:13:20Z", ["time", NOW_MS]),
    ],
)
def test_a_start_is_a_word_a_revision_a_time_or_an_age(text: str, start: object) -> None:
    """Each is converted to its protocol form."""
    assert parse_start(text, NOW_MS) == start


@pytest.mark.parametrize("text", ["", "0", "-1", "yesterday", "10 m", "2023-13-01", "1e3"])
def test_other_input_is_rejected(text: str) -> None:
    """The error says what is accepted."""
    with pytest.raises(typer.BadParameter, match="latest"):
        parse_start(text, NOW_MS)


def test_an_end_date_includes_the_whole_day() -> None:
    """A time of day stays exact."""
    morning = parse_time("2026-01-31")
    assert morning is not None
    assert parse_time("2026-01-31", is_end=True) == parse_time("2026-02-01T00:00", is_end=True) - 1
    assert parse_time("2026-01-31T00:00", is_end=True) == morning


def test_a_time_has_its_day_unless_that_is_today() -> None:
    """The output is valid input."""
    old = parse_time("2026-01-31T12:00:05")
    assert old is not None
    assert show_time(old) == "2026-01-31 12:00:05.000"
    assert parse_time(show_time(old)) == old
    now = time.time_ns() // 1_000_000
    assert show_time(now) in datetime.fromtimestamp(now / 1000).isoformat(" ", "milliseconds")
