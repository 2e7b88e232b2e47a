"""Results that CEL defines, results that the last release gave, and what is unsupported."""

import pytest

from hooks.conditions.condition import ConditionFailed, condition, load_problem, problem
from tests.hooks.conditions.evaluation import evaluate_condition, written

VALUES = {
    "at": "2026-03-01T23:30:00-05:00",
    "spaced": "2026-03-02 04:30:00+00:00",
    "zone": "Asia/Kolkata",
    "name": "Jānis",
    "nul": "admin\0" + "x" * 200,
    "keys": {"a": 1, "a\0b": 2},
    "mixed": ["a", 1, None],
    "price": 1234567.5,
    "large": [2**70],
}


@pytest.mark.parametrize(
    "text",
    [
        "timestamp(json.at).getHours() == 4 && timestamp(json.at).getDate() == 2",
        'timestamp(json.at).getHours("Europe/Riga") == 6',
        'timestamp("2026-07-01T12:00:00Z").getHours("Europe/Riga") == 15',
        'timestamp(json.at).getDayOfWeek("-05:00") == 0',
        "timestamp(json.at).getMinutes(json.zone) == 0",
        "int(timestamp(json.at)) == 1772425800",
        "timestamp(event.time_ms / 1000).getFullYear() > 2000",
        'string(timestamp(json.at)) == "2026-03-02T04:30:00Z"',
        'string(duration("2m")) == "120s" && duration("2.25s").getMilliseconds() == 250',
        'duration("1h") + timestamp(json.at) > timestamp(json.at)',
        'timestamp("2026-01-01T00:00:00.000000002Z") > timestamp("2026-01-01T00:00:00.000000001Z")',
        'size(json.name) == 5 && json.name.size() == 5 && size("😀") == 1',
        "json.mixed.exists(x, x > 0) && !json.mixed.all(x, x > 1)",
        'json.keys.exists(key, key == "a") && json.keys.all(key, json.keys[key] > 0)',
        # The library alone gets these wrong, or differs from the last release.
        'json.nul != "admin" && size(json.nul) == 206 && json.nul.contains("\\u0000x")',
        'json.keys["a\\u0000b"] == 2 && json.nul.matches("x$")',
        "json.large[0] > 1e21",
        "timestamp(json.spaced) == timestamp(json.at)",
        'string(json.price) == "1234567.5" && string(2.0) == "2" && string(7) == "7"',
        r'r"\" == "\\" && json.name.matches(r"^\w+$")',
        'double(json.price) > 100 && size(json.name) in [5.0, 6.0] && type(json.name) != "a"',
        '(size(json.name) > 1 ? 1 : 0.5) == 1 && size([1] + ["a"]) == 2u',
    ],
)
def test_expression_is_accepted_and_true(text: str) -> None:
    """Each expression is accepted for a new rule, and is true."""
    assert problem(text) is None
    assert evaluate_condition(text, written(VALUES)) is True


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *(("int(json) > 0", value) for value in (" 5", "5\0", "0x5", "٥")),  # noqa: RUF001
        ("double(json) > 0", "0x10"),
        ("timestamp(json) > timestamp(0)", "2026-1-1T1:0:0Z"),
        ('duration(json) > duration("0s")', "1h 30m"),
        ("-json < 0", -(2**63)),
        *(
            ("timestamp(0).getHours(json) >= 0", zone)
            for zone in ("", "Mars/Olympus", "Europe", "../UTC", "+25:00", "a\0", "localtime")
        ),
    ],
)
def test_invalid_value_is_an_error(text: str, value: object) -> None:
    """A malformed number, time, duration or zone, or an overflow, never gives a result."""
    assert isinstance(evaluate_condition(text, written(value)), str)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("json.a.all(x, x == 0)", False),
        ("json.a.exists(x, x == 1) && json.a.exists_one(x, x == 1)", True),
        ("json.a.exists_one(x, x == 1 || x == 2)", False),
        ("json.a.exists(x, 1 / x == 1)", True),
        ("json.a.exists(x, 1 / x == 7)", "divide by zero"),
        ("json.b.all(x, true) || json.a.all(x, int(x) < 3)", True),
        ("[json.a.exists(x, x == 1), true].all(y, y)", True),
        ("json.b.all(x, true) || json.a.all(x, false)", "json.b is not a list or a map"),
    ],
)
def test_macros_work_on_long_lists(text: str, expected: bool | str) -> None:
    """A list that exceeds the library's iteration limit gives the same result as a short one."""
    for length in (3, 9_997, 9_998, 10_001):
        found = evaluate_condition(text, written({"a": [2, *[0] * length, 1]}))
        assert found == expected or (length < 9_998 and type(found) is type(expected) is str)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('timestamp(json.at).getHours("Europe/Rīga") > 8', "no time zone"),
        ('timestamp(json.at) < timestamp("2026-01-01")', "is not an RFC 3339 time"),
        ('duration(json.ttl) < duration("1d")', 'duration("1d"): expected a duration'),
        ('duration("1h 30m") > duration("1s")', "expected a duration"),
        ("json.at.getHours() > 8", "write timestamp(json.at).getHours(...)"),
        ("int(duration(json.ttl) * 2) > 1", '"*" is not defined for the types'),
        ('event.revision.startsWith("1")', '"startsWith" is not defined for the types'),
        ("json.name.size(1) > int()", "wrong number of arguments"),
        ("size(json.name)", "has the type int; expected bool"),
        ("json.a" + " + json.a" * 40 + " > 1", "more than 32 operations"),
    ],
)
def test_unsupported_condition_loads_but_cannot_be_defined(text: str, reason: str) -> None:
    """A condition that would always fail is refused as a new one, and loads as an existing one."""
    assert reason in str(problem(text))
    assert load_problem(text) is None
    loaded = condition(text)
    assert isinstance(loaded, ConditionFailed) or isinstance(
        evaluate_condition(text, written(VALUES)), str
    )
