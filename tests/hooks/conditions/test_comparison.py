"""The Python fast path for simple comparisons agrees with the CEL library.

A clause in parentheses is always evaluated by the library, which gives the expected result.
"""

import pytest

from hooks.conditions.clauses import clauses_of
from hooks.conditions.comparison import comparison
from hooks.conditions.condition import Condition, ConditionFailed, problem
from tests.hooks.conditions.evaluation import written

VALUES = [
    *(0, 1, 7, 2**53, 2**63 - 1, 2**63, 2**64, -1, -(2**63)), *(None, True, False, 7.0, 0.5),
    *("", "a", "ab", "b", "7", "é", "\ud800", '"', "a" * 5_000), *([], [7], {}, {"a": 1}),
]  # fmt: skip
LITERALS = ["0", "7", "007", "7u", "7.0", "0x7", "true", "null", '""', '"a"', "r'b'", '"7"', '"é"']
OPERATORS = ["==", "!=", "<", "<=", ">", ">="]
COMPARISONS = [f"json.there {sign} {other}" for sign in OPERATORS for other in LITERALS]
METHODS = [
    f'json.there.{method}("{other}")'
    for method in ("startsWith", "endsWith", "contains")
    for other in ("", "a", "b", "é")
]
PLAIN = ["json.there", "json.absent", *METHODS]


def results_for(text: str) -> list[bool | str]:
    """Return the condition's result for each of `VALUES`."""
    condition = Condition(text)
    results = [condition.decide(written({"there": value})) for value in VALUES]
    return ["failed" if isinstance(each, ConditionFailed) else each for each in results]


def uses_fast_path(text: str) -> bool:
    (clause,) = clauses_of(text, str)
    return comparison(clause, str) is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    "texts",
    [
        COMPARISONS,
        [f"size(json.there) {sign} {other}" for sign in OPERATORS for other in LITERALS],
        [*PLAIN, *(f"!{text}" for text in PLAIN)],
        [f"json.there == {one} || json.there > {other}" for one in LITERALS for other in LITERALS],
        [f"{one} || {other}" for one in PLAIN for other in METHODS],
    ],
    ids=["comparisons", "sizes", "methods", "either", "either_method"],
)
def test_fast_path_agrees_with_the_library(texts: list[str]) -> None:
    """The fast path returns the library's result for every combination of literal and value."""
    for text in texts:
        if problem(text) is None:
            assert results_for(text) == results_for(f"({text})"), text


@pytest.mark.parametrize(
    "text",
    [
        "json.total > 0",
        'event.topic == "orders.new"',
        'data.key.startsWith("orders/")',
        "data.version <= 12",
        "json.text != r'x'",
        "data.is_create",
        "!event.triggered",
        "!data.key.endsWith('.tmp') || event.actor == 'root'",
        "size(data.value) < 1000",
    ],
)
def test_common_clauses_use_the_fast_path(text: str) -> None:
    """Boolean fields and comparisons of one field with a literal are evaluated in Python."""
    assert uses_fast_path(text)


@pytest.mark.parametrize(
    "text",
    [
        "(json.total > 0)",
        "json.total > 0 || json.total < -1",
        "json.total > 0 || (json.total == 0)",
        "!json.total > 0",
        "json.total > json.least",
        "json.size() > 0",
        "json.a.b > 0",
        "json.total > 1.5",
        "json.total > 1u",
        "json.total + 1 > 0",
        "has(json.total)",
        "!(json.total > 0)",
        "json.text.startsWith(json.other)",
        'json.text.matches("a")',
        "0 < json.total",
        "json.total > 0 ? true : false",
        "json == 1",
        "json",
    ],
)
def test_other_clauses_use_the_library(text: str) -> None:
    """A clause that only resembles a simple comparison is left to the library."""
    assert not uses_fast_path(text)
