"""Validation and matching of topics and patterns, and spelling suggestions."""

import pytest
from hypothesis import given

from tests.tremula.events.strategies import patterns, topics
from tremula.events.topics import (
    Pattern,
    closest,
    is_reserved,
    validate_name,
    validate_pattern,
    validate_topic,
)
from tremula.limits.events import SEGMENT_BYTES_MAX, TOPIC_SEGMENTS_MAX


def naive_matches(pattern: list[str], topic: list[str]) -> bool:
    if not pattern or not topic:
        return pattern == topic
    if pattern[0] == ">":
        return True
    return pattern[0] in ("*", topic[0]) and naive_matches(pattern[1:], topic[1:])


@given(patterns, topics)
def test_matches_as_the_naive_matcher(pattern: str, topic: str) -> None:
    """A compiled pattern agrees with a naive segment-by-segment matcher."""
    expected = naive_matches(pattern.split("."), topic.split("."))

    assert expected == Pattern(pattern).matches(topic)


@pytest.mark.parametrize(
    ("pattern", "topic", "expected"),
    [
        ("orders.created", "orders.created", True),
        ("orders.created", "orders.created.now", False),
        ("orders.*", "orders.created", True),
        ("orders.*", "orders", False),
        ("orders.*", "orders.created.now", False),
        ("orders.>", "orders", False),
        ("orders.>", "orders.created.now", True),
        ("*.created.>", "orders.created", False),
        ("*.created.>", "orders.created.now.here", True),
        (">", "orders", True),
        ("a+b.*", "aab.c", False),
    ],
)
def test_wildcards_match_whole_segments(pattern: str, topic: str, expected: bool) -> None:
    """A star is exactly one segment, a final > is one or more, everything else is literal."""
    assert expected is Pattern(pattern).matches(topic)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "non-empty"),
        (None, "non-empty"),
        (7, "non-empty"),
        (".", "segment 1 is empty"),
        ("a..b", "segment 2 is empty"),
        ("a.b.", "segment 3 is empty"),
        ("a.*", "segment 2"),
        ("a.>", "segment 2"),
        ("a b", "segment 1"),
        ("a\tb", "segment 1"),
        ("a\x00", "segment 1"),
        ("a\u00a0b", "segment 1"),
        ("a\u202eb", "segment 1"),
        ("a\ud800", "segment 1"),
        (".".join("a" * (TOPIC_SEGMENTS_MAX + 1)), "at most 16"),
        ("é" * (SEGMENT_BYTES_MAX // 2 + 1), "longer than 256 bytes"),
    ],
)
def test_invalid_topics_are_rejected(text: object, complaint: str) -> None:
    """An invalid topic is rejected with a message that identifies the problem."""
    problem = validate_topic(text)

    assert problem is not None
    assert complaint in problem


@pytest.mark.parametrize(
    "text",
    ["a", "a.b-c_d", "日本.été", "x" * SEGMENT_BYTES_MAX, ".".join("a" * TOPIC_SEGMENTS_MAX)],
)
def test_valid_topics_are_accepted(text: str) -> None:
    """Printable text in any script is a valid topic and pattern, within the length limits."""
    assert validate_topic(text) is None
    assert validate_pattern(text) is None


@pytest.mark.parametrize("text", [">.a", "a.>.b", "a*", "a.b>", "**", "a.>>", "a. "])
def test_invalid_patterns_are_rejected(text: str) -> None:
    """A wildcard must be a whole segment, and `>` must be the last one."""
    assert validate_pattern(text) is not None
    with pytest.raises(ValueError, match="pattern"):
        Pattern(text)


@pytest.mark.parametrize("text", ["", None, "a b", "a\n", "x" * 257])
def test_invalid_names_are_rejected(text: object) -> None:
    """Group and member names must be short printable strings without whitespace."""
    problem = validate_name(text, "group")

    assert problem is not None
    assert problem.startswith("group: ")


def test_names_may_contain_dots_and_wildcards() -> None:
    """Names may contain dots and wildcard characters."""
    assert validate_name("hook:a.b*c>", "group") is None


def test_hooks_topics_are_reserved() -> None:
    """The topic `hooks` and all topics below it are reserved for the cluster."""
    assert is_reserved("hooks.kv.write_committed")
    assert is_reserved("hooks")
    assert not is_reserved("hooksmith.sold")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("hooks.kv.write_commited", "hooks.kv.write_committed"),
        ("hooks.kv.wirte_committed", "hooks.kv.write_committed"),
        ("hook.kv.ttl_expired", "hooks.kv.ttl_expired"),
        ("weather", None),
        ("", None),
    ],
)
def test_closest_suggests_a_similar_name(name: str, expected: str | None) -> None:
    """`closest` returns the most similar name, or None if no name is similar."""
    names = ["hooks.kv.write_committed", "hooks.kv.ttl_expired", "hooks.cluster.node_added"]

    assert expected == closest(name, names)


def test_closest_does_not_depend_on_the_order() -> None:
    """Among equally similar names, `closest` returns the first in sort order."""
    assert closest("abcd", ["abce", "abca"]) == closest("abcd", ["abca", "abce"]) == "abca"
