"""Tests for what a grant covers, partly checked against brute force."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine.access.grants import Grant, Need, first_missing, parse
from tremula.errors import Malformed
from tremula.events.topics import Pattern, validate_pattern
from tremula.protocol import prefix_range
from tremula.requests.grants import SCOPES

LETTERS = ("a", "b", chr(0x10FFFF))
KEYS = ["".join(text) for length in range(4) for text in product(LETTERS, repeat=length)]
TOPICS = [".".join(text) for length in range(1, 4) for text in product("ab", repeat=length)]


@given(st.sampled_from(KEYS), st.sampled_from(KEYS), st.none() | st.sampled_from(KEYS))
def test_prefix_covers_a_range_only_if_it_covers_every_key(
    prefix: str, start: str, end: str | None
) -> None:
    """A key range is allowed if and only if the granted prefix covers all of it."""
    allowed = Grant("keys.read", prefix).covers(Need("keys.read", start, end))
    if end is None:
        assert allowed == start.startswith(prefix)
        return
    matching = [key for key in KEYS if start <= key and (not end or key < end)]
    if allowed:
        assert all(key.startswith(prefix) for key in matching)
    elif start.startswith(prefix) and (not end or end > start):
        # Some key in the range is outside the prefix, though it may be longer than those in KEYS.
        prefix_end = prefix_range(prefix)[1]
        assert prefix_end
        assert not end or end > prefix_end


@pytest.mark.slow
@given(st.data())
def test_pattern_covers_another_only_if_it_covers_every_topic(data: st.DataObject) -> None:
    """A pattern covered by a grant matches only topics that the grant also matches."""
    segment = st.sampled_from(["a", "b", "*", ">"])
    pattern = st.lists(segment, min_size=1, max_size=3).map(".".join)
    wide, narrow = (
        data.draw(pattern.filter(lambda text: not validate_pattern(text))) for _ in "12"
    )
    matching = [topic for topic in TOPICS if Pattern(narrow).matches(topic)]
    if Grant("topics.read", wide).covers(Need("topics.read", narrow)):
        assert all(map(Pattern(wide).matches, matching))


@pytest.mark.parametrize(
    ("grant", "name", "allowed"),
    [
        ("groups.use:mail", "mail", True),
        ("groups.use:mail", "mails", False),
        ("groups.use:mail*", "mails", True),
        ("groups.use:*", "any", True),
        ("groups.read:*", "any", False),  # reading does not imply using
        ("groups.use:mail*", "*", False),  # "*" requires all groups
        ("jobs.work:mail", "mail", False),  # a different action
        ("admin", "mail", True),
    ],
)
def test_name_matches_exactly_or_by_prefix(grant: str, name: str, allowed: bool) -> None:
    """A granted name matches exactly, or as a prefix if it ends with `*`."""
    assert parse(grant).covers(Need("groups.use", name)) == allowed


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("key.read:app/", 'did you mean "keys.read"'),
        ("keys.read", "needs to know where: keys.read:app/"),
        ("observe:all", "for the whole cluster"),
        ("topics.read:a..b", "segment 2 is empty"),
        ("groups.use:", "a name"),
        ("groups.use:a*b", "a name"),
        (7, "expected a grant"),
    ],
)
def test_invalid_grant_is_rejected_with_a_hint(text: object, reason: str) -> None:
    """An invalid grant is rejected with an error that explains the correct form."""
    with pytest.raises(Malformed, match=reason.replace("*", r"\*")):
        parse(text)


def test_every_grant_round_trips() -> None:
    """Formatting and parsing a grant round-trips for every action."""
    for action in SCOPES:
        text = str(Grant(action, "a"))  # cluster-wide actions omit the scope
        assert str(parse(text)) == text


def test_first_missing_permission_is_reported() -> None:
    """`missing` returns the first required permission that no grant covers."""
    grants = [parse("keys.read:a/"), parse("keys.write:a/")]
    needs = [Need("keys.read", "a/1"), Need("keys.write", "b/1"), Need("admin")]
    assert str(first_missing(grants, needs)) == "keys.write:b/1"
    assert first_missing(grants, needs[:1]) is None


def test_work_grant_implies_read_access() -> None:
    """A grant to work on a queue implies reading that queue, and nothing else."""
    grant = parse("jobs.work:mail")
    assert grant.covers(Need("jobs.read", "mail"))
    assert not grant.covers(Need("jobs.manage", "mail"))
    assert not grant.covers(Need("jobs.read", "sms"))
    assert [*map(str, grant.all)] == ["jobs.work:mail", "jobs.read:mail"]


def test_grant_index_matches_a_linear_scan() -> None:
    """The grant index agrees with a linear scan for all pairs of sample grants, including
    wildcards."""
    scopes = ["", "a", "a*", "a.b", "a.*", "a.>", "*.b", "*", ">", "ab"]
    actions = ["keys.read", "topics.read", "groups.use", "groups.read"]
    needs = [Need(*each) for each in product(actions, scopes[1:])]
    grants = [Grant("observe"), Grant("admin"), *(Grant("keys.read", each) for each in scopes)]
    grants += [Grant("topics.read", each) for each in scopes if not validate_pattern(each)]
    grants += [Grant("groups.use", each) for each in scopes[1:] if "*" not in each[:-1]]
    for held, need in product(product(grants, repeat=2), needs):
        assert (first_missing(held, [need]) is None) == any(grant.covers(need) for grant in held)
