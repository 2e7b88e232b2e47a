"""Cronie's extensions of the cron syntax, and the explanations for what is rejected."""

import pytest

from hooks.schedules.cron_syntax import normalize, step_warning


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ("0 9 * * SAT-SUN", "0 9 * * 6-7"),
        ("0 9 * * mon-sun", "0 9 * * 1-7"),
        ("0 9 * * WED,5-0", "0 9 * * WED,5-7"),
        ("0 9 * * SUN-SUN", "0 9 * * SUN-SUN"),
        ("1-60/2 0-24/5 * * *", "1-59/2 0-23/5 * * *"),
        ("5~5 23~ * ~JAN *", "5 23 * 1 *"),
    ],
)
def test_cronie_syntax_is_stored_as_earlier_releases_read_it(given: str, stored: str) -> None:
    """Only the terms that cronsim would reject are rewritten."""
    assert normalize(given, "name") == stored


def test_a_random_range_depends_only_on_its_seed() -> None:
    """Schedules spread over the whole range, and each keeps its value."""
    minutes = [normalize("10~13 * * * *", str(seed)).split()[0] for seed in [*range(40)] * 2]
    assert (set(minutes), minutes[:40]) == ({"10", "11", "12", "13"}, minutes[40:])


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("0 22-2 * * *", 'write "22-23,0-2"'),
        ("0 0 * * FRI-MON", 'write "5-7,0-1"'),
        ("0 0 * * MONDAY", "0-7 or SUN-SAT"),
        ("0 0 ? * MON", 'write "[*]"'),
        ("0-60/5 * * * *", "values in 0-59"),
        ("9~3 * * * *", 'not "9~3"'),
    ],
)
def test_an_invalid_field_is_explained(given: str, message: str) -> None:
    """The message says what to write instead."""
    with pytest.raises(ValueError, match=message):
        normalize(given, "")


@pytest.mark.parametrize(
    ("given", "hint"),
    [("*/90 * * * *", '"90m"'), ("0 */36 * * *", '"36h"'), ("0 0 */45 * *", '"45d"'),
     ("0 0 1 JUL-AUG/2 *", "only month 7")],
)  # fmt: skip
def test_a_step_beyond_its_range_gets_a_warning(given: str, hint: str) -> None:
    """Cron accepts it, but matches only the first value."""
    assert hint in str(step_warning(given))


@pytest.mark.parametrize("given", ["*/60 */24 * * *", "*/5 1-1/1 L/2 * 5L", None])
def test_other_steps_get_no_warning(given: str | None) -> None:
    """These fire as often as they appear to."""
    assert step_warning(given) is None
