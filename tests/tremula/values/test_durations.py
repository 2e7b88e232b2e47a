"""Parsing and formatting of human-readable durations."""

import pytest

from tremula.values.units import format_duration, parse_duration


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("5ms", 5),
        ("90s", 90_000),
        ("1.5s", 1_500),
        ("10m", 600_000),
        ("12h", 43_200_000),
        ("1h30m", 5_400_000),
        ("7d", 604_800_000),
        ("0s", 0),
    ],
)
def test_a_duration_is_numbers_with_units(text: str, ms: int) -> None:
    """A duration is the sum of one or more numbers with units."""
    assert parse_duration(text) == ms


@pytest.mark.parametrize("text", ["", "5", "-5s", "5 s", "5S", "s", "1h30", ".5s", "1.s", "٣s"])
def test_an_invalid_duration_is_rejected(text: str) -> None:
    """An invalid duration, such as a number without a unit, fails with an example of a valid
    one."""
    with pytest.raises(ValueError, match="a duration like 90s"):
        parse_duration(text)


def test_a_duration_is_shown_in_the_largest_unit_that_fits() -> None:
    """A duration is shown in the largest unit that divides it, so that it can be parsed again."""
    assert [format_duration(ms) for ms in (0, 1, 90_000, 604_800_000)] == [
        "0ms",
        "1ms",
        "90s",
        "7d",
    ]
