"""Topics and patterns: validation, matching and spelling suggestions.

A topic is 1 to 16 segments joined by dots. As in NATS, `*` in a pattern matches exactly one
segment, and `>`, which must come last, matches one or more. No wildcard matches
OUTPUT_TOPIC: its many short-lived events reach only the readers that name it.

A group of hooks has several patterns. They are *joined* by spaces, which no pattern contains.
"""

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import takewhile
from operator import eq
from typing import Final

from tremula.limits.events import (
    GROUP_PATTERNS_MAX,
    NAME_BYTES_MAX,
    PATTERNS_COMPILED_MAX,
    SEGMENT_BYTES_MAX,
    TOPIC_SEGMENTS_MAX,
)
from tremula.values.rejection import format_hint

RESERVED_PREFIX: Final = "hooks."
OUTPUT_TOPIC: Final = "hooks.job.output"
TOPIC_BYTES_MAX: Final = TOPIC_SEGMENTS_MAX * (SEGMENT_BYTES_MAX + 1) - 1  # also for patterns
SUGGESTION_CELLS_MAX: Final = 10_000  # edit distance table cells per suggestion, about 5 ms

# Whitespace, control characters, surrogates, format characters that hide or reorder text, and
# non-characters. The list is fixed because str.isprintable() depends on the interpreter's Unicode
# tables, and apply must give the same result on every node.
_UNPRINTABLE: Final = (
    "\\x00-\\x20\\x7f-\\xa0\\xad\\u061c\\u1680\\u180e\\u2000-\\u200f\\u2028-\\u202f\\u205f-\\u206f"
    "\\u3000\\ud800-\\udfff\\ufdd0-\\ufdef\\ufeff\\ufff0-\\ufffb\\ufffe\\uffff\\U000e0000-\\U000e0fff"
)
_SEGMENT: Final = re.compile(f"[^.*>{_UNPRINTABLE}]+")
_NAME: Final = re.compile(f"[^{_UNPRINTABLE}]+")


def validate_topic(text: object, label: str | None = "topic") -> str | None:
    """Return why `text` is not a valid topic, or None. The message starts with `label`."""
    return _labelled(label, _segments_problem(text, wildcards=False))


def validate_pattern(text: object, label: str | None = "pattern") -> str | None:
    """Return why `text` is not a valid pattern, or None."""
    return _labelled(label, _segments_problem(text, wildcards=True))


def validate_joined_patterns(text: object) -> str | None:
    """Return why `text` is neither a valid pattern nor several joined ones, or None."""
    patterns = split_patterns(text) if isinstance(text, str) else [""]
    return next(filter(None, map(validate_pattern, patterns)), None)


def join_patterns(patterns: Iterable[str]) -> str:
    return " ".join(sorted(patterns))


def split_patterns(text: str) -> list[str]:
    """Undo `join_patterns`. If there are too many, the last one is invalid."""
    return text.split(" ", GROUP_PATTERNS_MAX - 1)


def validate_name(text: object, label: str | None) -> str | None:
    """Return why `text` is not a valid group or member name, or None."""
    return _labelled(label, _name_problem(text))


def _labelled(label: str | None, problem: str | None) -> str | None:
    return f"{label}: {problem}" if label and problem else problem


def _name_problem(text: object) -> str | None:
    if not isinstance(text, str) or not text:
        return "expected a non-empty string"
    if len(text) <= NAME_BYTES_MAX and not _NAME.fullmatch(text):
        return "no whitespace or control characters are allowed"
    if len(text) > NAME_BYTES_MAX or len(text.encode()) > NAME_BYTES_MAX:
        return f"longer than {NAME_BYTES_MAX} bytes"
    return None


def is_reserved(topic: str) -> bool:
    """Return whether only the cluster itself may publish to a topic."""
    return topic.startswith(RESERVED_PREFIX) or topic == "hooks"


class Pattern:
    """A validated, compiled pattern. `matches(topic)` expects a valid topic."""

    __slots__ = ("matches", "text")

    def __init__(self, text: str) -> None:
        problem = validate_pattern(text)
        if problem:
            raise ValueError(problem)
        self.text = text
        self.matches: Callable[[str], bool] = _compile(text)

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Pattern) and self.text == other.text

    def __hash__(self) -> int:
        return hash(self.text)


class _JoinedPatterns(Pattern):
    __slots__ = ()

    def __init__(self, text: str) -> None:
        patterns = list(map(Pattern, split_patterns(text)))
        topics = {each.text for each in patterns if not validate_topic(each.text)}
        others = [each.matches for each in patterns if each.text not in topics]
        self.text = text
        self.matches = lambda topic: topic in topics or any(matches(topic) for matches in others)


def patterns_overlap(left: str, right: str) -> bool:
    """Return whether some topic matches both patterns, which must be valid and may be joined."""
    return any(_overlap(a, b) for a in split_patterns(left) for b in split_patterns(right))


def _overlap(left: str, right: str) -> bool:
    if OUTPUT_TOPIC in (left, right):
        return left == right
    a, b = left.split("."), right.split(".")
    for position in range(max(len(a), len(b))):
        # A pattern that ends without ">" matches only topics of the same length.
        if position >= len(a) or position >= len(b):
            return False
        segment, other = a[position], b[position]
        if segment == ">" or other == ">":
            return True  # it matches whatever the rest of the other pattern matches
        if segment != other and segment != "*" and other != "*":
            return False
    return True


def pattern_covers(wide: str, narrow: str) -> bool:
    """Return whether every topic that matches `narrow` also matches `wide`.

    Both must be valid, and `narrow` may be joined. This compares grants, so here a wildcard does
    cover OUTPUT_TOPIC.
    """
    if " " in narrow:
        return all(_covers(wide, each) for each in split_patterns(narrow))
    return _covers(wide, narrow)


def _covers(wide: str, narrow: str) -> bool:
    a, b = wide.split("."), narrow.split(".")
    for position, segment in enumerate(a):
        if position >= len(b):
            return False
        if segment == ">":
            return True
        other = b[position]
        if other == ">" or (segment != "*" and segment != other):
            return False
    return len(a) == len(b)


def specificity(pattern: str) -> tuple[tuple[int, str], ...]:
    """Return a sort key that puts the most specific of the patterns matching a topic first.

    Patterns are compared segment by segment: a literal comes before `*`, and `*` before `>`. For
    example, the order is `logs.audit`, `logs.*`, `*.audit`, `>`.
    """
    kinds = {"*": 1, ">": 2}
    return tuple((kinds.get(segment, 0), segment) for segment in pattern.split("."))


@lru_cache(PATTERNS_COMPILED_MAX)
def compiled(text: str) -> Pattern:
    """Compile a valid pattern, or several joined ones, with caching."""
    return _JoinedPatterns(text) if " " in text else Pattern(text)


def closest(name: str, names: Iterable[str]) -> str | None:
    """Return the one of `names` that `name` is probably a misspelling of, or None.

    A candidate's edit distance (insert, delete, replace, swap neighbours) must be at most a third
    of the longer string. Ties go to the first in string order. The work is bounded: if there are
    very many names, only those with the most similar letters are compared.
    """
    if len(name) > NAME_BYTES_MAX:
        return None
    letters = set(name)
    similar = [each for each in names if abs(len(name) - len(each)) <= _distance_max(name, each)]
    best: tuple[int, str] | None = None
    cells_left = SUGGESTION_CELLS_MAX
    for candidate in sorted(similar, key=lambda each: (len(letters ^ set(each)), each)):
        left, right = _without_common_ends(name, candidate)
        cells_left -= (len(left) + 4) * (len(right) + 4)  # short pairs have a fixed overhead
        if cells_left < 0:
            break
        found = (_edit_distance(left, right), candidate)
        if found[0] <= _distance_max(name, candidate) and (best is None or found < best):
            best = found
    return best[1] if best else None


def did_you_mean(name: object, names: Iterable[str]) -> str:
    """Return a suggestion to append to an "unknown name" error, or "" if no name is close."""
    nearest = closest(name, names) if isinstance(name, str) else None
    return format_hint(nearest) if nearest else ""


def _segments_problem(text: object, *, wildcards: bool) -> str | None:
    if not isinstance(text, str) or not text:
        return "expected a non-empty string"
    if len(text) > TOPIC_BYTES_MAX:
        return f"longer than {TOPIC_BYTES_MAX} bytes"
    segments = text.split(".")
    if len(segments) > TOPIC_SEGMENTS_MAX:
        return f"{len(segments)} segments, at most {TOPIC_SEGMENTS_MAX} are allowed"
    for number, segment in enumerate(segments, 1):
        if wildcards and (segment == "*" or (segment == ">" and number == len(segments))):
            continue
        if not segment:
            return f"segment {number} is empty"
        if wildcards and segment == ">":
            return '">" is only allowed as the last segment'
        if wildcards and ("*" in segment or ">" in segment):
            return f"segment {number}: a wildcard must be the whole segment"
        if not _SEGMENT.fullmatch(segment):
            what = "whitespace" if wildcards else "whitespace, wildcards"
            return f"segment {number}: no {what} or control characters are allowed"
        if len(segment.encode()) > SEGMENT_BYTES_MAX:
            return f"segment {number} is longer than {SEGMENT_BYTES_MAX} bytes"
    return None


def _compile(text: str) -> Callable[[str], bool]:
    """Return the cheapest matcher for a pattern: equality, a prefix test or a regex."""
    segments = text.split(".")
    if "*" not in segments:
        if segments[-1] != ">":
            return text.__eq__
        # A valid topic that starts with "a.b." has a segment after it; ">" alone is prefix "".
        prefix = text[:-1]
        if OUTPUT_TOPIC.startswith(prefix):
            return lambda topic: topic.startswith(prefix) and topic != OUTPUT_TOPIC
        return lambda topic: topic.startswith(prefix)
    parts = [r"[^.]+" if part == "*" else re.escape(part) for part in segments]
    if segments[-1] == ">":
        parts[-1] = r".+"
    match = re.compile(r"\.".join(parts), re.DOTALL).fullmatch
    return lambda topic: match(topic) is not None and topic != OUTPUT_TOPIC


def _distance_max(left: str, right: str) -> int:
    return max(len(left), len(right)) // 3


def _without_common_ends(left: str, right: str) -> tuple[str, str]:
    """Remove the common prefix and suffix, which do not change the edit distance."""
    for _ in range(2):
        common = sum(takewhile(bool, map(eq, left, right, strict=False)))
        left, right = left[common:][::-1], right[common:][::-1]
    return left, right


def _edit_distance(left: str, right: str) -> int:
    """Compute the optimal string alignment distance, keeping three table rows at a time."""
    before: list[int] = []
    above = list(range(len(right) + 1))
    for i, a in enumerate(left, 1):
        row = [i]
        for j, b in enumerate(right, 1):
            cost = min(above[j] + 1, row[j - 1] + 1, above[j - 1] + (a != b))
            if i > 1 and j > 1 and a == right[j - 2] and left[i - 2] == b:
                cost = min(cost, before[j - 2] + 1)
            row.append(cost)
        before, above = above, row
    return above[-1]


_OWNER_LENGTH_MAX: Final = 64
_OWNER: Final = re.compile(r"[A-Za-z0-9_]+(-[A-Za-z0-9_]+)*")


def validate_owner(owner: object) -> str | None:
    """Return why `owner` is not a valid name of an owner (a tenant), or None."""
    if isinstance(owner, str) and len(owner) <= _OWNER_LENGTH_MAX and _OWNER.fullmatch(owner):
        return None
    return (
        f"an owner has 1 to {_OWNER_LENGTH_MAX} letters, digits, _ and single hyphens between them"
    )
