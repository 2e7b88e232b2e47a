"""`[[hooks.capture]]`: the configuration of how much of each value the log keeps."""

from typing import Any

import pytest

from hooks.capture import PrefixRule
from hooks.configuration.capture import CAPTURE_RULES
from hooks.configuration.config import parse_hooks
from tremula.limits.events import CAPTURE_BYTES_DEFAULT, CAPTURE_RULES_MAX


def test_rules_are_read() -> None:
    """Rules are parsed completely and in order, as part of the section."""
    tables = [
        {"prefix": "secrets/", "mode": "hash"},
        {"prefix": "", "mode": "truncated"},
        {"prefix": "b/", "mode": "truncated", "bytes": 7},
    ]
    config, problems = parse_hooks({"capture": tables})
    assert problems == []
    assert config is not None
    assert config.capture == (
        PrefixRule("secrets/", "hash"),
        PrefixRule("", "truncated", CAPTURE_BYTES_DEFAULT),
        PrefixRule("b/", "truncated", 7),
    )


@pytest.mark.parametrize(
    ("tables", "complaint"),
    [
        (3, "hooks.capture: expected an array of tables: [[hooks.capture]]"),
        ({"prefix": "a"}, "hooks.capture: expected an array of tables: [[hooks.capture]]"),
        (["a"], "hooks.capture.0: expected a table: [[hooks.capture]]"),
        ([{"mode": "hash"}], "hooks.capture.0.prefix: is required"),
        ([{"prefix": "a"}], "hooks.capture.0.mode: is required"),
        (
            [{"prefix": "a", "mode": "hash", "byte": 3}],
            'hooks.capture.0.byte: unknown key (did you mean "bytes"?)',
        ),
        (
            [{"prefix": "a", "mode": "hahs"}],
            'hooks.capture.0.mode: expected one of "full", "truncated", "hash", "none",'
            " got 'hahs'"
            ' (did you mean "hash"?)',
        ),
        ([{"prefix": 3, "mode": "hash"}], "hooks.capture.0.prefix: expected a string"),
        (
            [{"prefix": "a", "mode": ["hash"]}],
            'hooks.capture.0.mode: expected one of "full", "truncated",',
        ),
        (
            [{"prefix": "a", "mode": "hash", "bytes": 3}],
            'hooks.capture.0.bytes: requires mode = "truncated"',
        ),
        (
            [{"prefix": "a", "mode": "truncated", "bytes": 0}],
            "hooks.capture.0.bytes: expected an integer from 1 to 1048576",
        ),
        (
            [{"prefix": "a", "mode": "hash"}, {"prefix": "a", "mode": "none"}],
            'hooks.capture.1.prefix: duplicate prefix "a"',
        ),
    ],
)
def test_invalid_rules_are_reported(tables: Any, complaint: str) -> None:
    """A problem includes its location, and a suggestion for a typo."""
    _, problems = CAPTURE_RULES.parse(tables, ("hooks", "capture"))
    (problem,) = problems
    assert str(problem).startswith(complaint)
    config, found = parse_hooks({"capture": tables})
    assert (config, found) == (None, problems)


def test_the_number_of_rules_is_limited() -> None:
    """A file with more rules than the cluster accepts is rejected as a whole."""
    tables = [{"prefix": str(number), "mode": "none"} for number in range(CAPTURE_RULES_MAX + 1)]
    _, problems = CAPTURE_RULES.parse(tables, ("hooks", "capture"))
    assert [str(problem) for problem in problems] == [
        "hooks.capture: has 65 entries; the limit is 64"
    ]
