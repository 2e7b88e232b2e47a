"""Grants: what lies inside of one, against brute force."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.access.grants import ACTIONS, Grant, Need, missing, parse
from cluster.errors import Malformed
from cluster.protocol import prefix_range
from pubsub.topics import Pattern, validate_pattern

LETTERS = ("a", "b", chr(0x10FFFF))
KEYS = ["".join(text) for length in range(4) for text in product(LETTERS, repeat=length)]
TOPICS = [".".join(text) for length in range(1, 4) for text in product("ab", repeat=length)]


@given(st.sampled_from(KEYS), st.sampled_from(KEYS), st.none() | st.sampled_from(KEYS))
def test_a_range_is_inside_a_prefix_if_all_its_keys_are(
    prefix: str, start: str, end: str | None
) -> None:
    """A range is allowed if the prefix covers all of it, and only then."""
    allowed = Grant("keys.read", prefix).covers(Need("keys.read", start, end))
    if end is None:
        assert allowed == start.startswith(prefix)
        return
    meant = [key for key in KEYS if start <= key and (not end or key < end)]
    if allowed:
        assert all(key.startswith(prefix) for key in meant)
    elif start.startswith(prefix) and (not end or end > start):
        # Some key of any length is outside, though perhaps none of these short ones.
        beyond = prefix_range(prefix)[1]
        assert beyond
        assert not end or end > beyond


@given(st.data())
def test_a_pattern_is_inside_another_if_all_its_topics_are(data: st.DataObject) -> None:
    """What a grant covers matches no topic that the grant does not."""
    segment = st.sampled_from(["a", "b", "*", ">"])
    pattern = st.lists(segment, min_size=1, max_size=3).map(".".join)
    wide, narrow = (
        data.draw(pattern.filter(lambda text: not validate_pattern(text))) for _ in "12"
    )
    meant = [topic for topic in TOPICS if Pattern(narrow).matches(topic)]
    if Grant("topics.read", wide).covers(Need("topics.read", narrow)):
        assert all(map(Pattern(wide).matches, meant))


@pytest.mark.parametrize(
    ("grant", "name", "allowed"),
    [
        ("groups.use:mail", "mail", True),
        ("groups.use:mail", "mails", False),
        ("groups.use:mail*", "mails", True),
        ("groups.use:*", "any", True),
        ("groups.read:*", "any", False),  # who may look may not touch
        ("groups.use:mail*", "*", False),  # all of them
        ("jobs.work:mail", "mail", False),  # another action
        ("admin", "mail", True),
    ],
)
def test_a_name_is_meant_whole_or_by_its_beginning(grant: str, name: str, allowed: bool) -> None:
    """A name means itself; with a * at its end, all that begin so."""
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
        (7, "a text"),
    ],
)
def test_a_grant_that_is_none_is_refused_with_the_right_one(text: object, reason: str) -> None:
    """The refusal has the nearest right thing."""
    with pytest.raises(Malformed, match=reason.replace("*", r"\*")):
        parse(text)


def test_every_grant_is_written_as_it_is_read() -> None:
    """A grant reads back as it was written."""
    for action in ACTIONS:
        text = str(Grant(action, "a"))  # without a place, if it is for the whole cluster
        assert str(parse(text)) == text


def test_the_first_thing_that_is_not_allowed_is_named() -> None:
    """The refusal names the grant that would do."""
    grants = [parse("keys.read:a/"), parse("keys.write:a/")]
    needs = [Need("keys.read", "a/1"), Need("keys.write", "b/1"), Need("admin")]
    assert str(missing(grants, needs)) == "keys.write:b/1"
    assert missing(grants, needs[:1]) is None


def test_who_does_something_there_may_see_it() -> None:
    """And nothing else."""
    grant = parse("jobs.work:mail")
    assert grant.covers(Need("jobs.read", "mail"))
    assert not grant.covers(Need("jobs.manage", "mail"))
    assert not grant.covers(Need("jobs.read", "sms"))
    assert [*map(str, grant.all)] == ["jobs.work:mail", "jobs.read:mail"]


def test_the_index_of_grants_agrees_with_trying_each() -> None:
    """For all pairs of a small set of grants, including scopes with wildcards in them."""
    scopes = ["", "a", "a*", "a.b", "a.*", "a.>", "*.b", "*", ">", "ab"]
    actions = ["keys.read", "topics.read", "groups.use", "groups.read"]
    needs = [Need(*each) for each in product(actions, scopes[1:])]
    grants = [Grant("observe"), Grant("admin"), *(Grant("keys.read", each) for each in scopes)]
    grants += [Grant("topics.read", each) for each in scopes if not validate_pattern(each)]
    grants += [Grant("groups.use", each) for each in scopes[1:] if "*" not in each[:-1]]
    for held, need in product(product(grants, repeat=2), needs):
        assert (missing(held, [need]) is None) == any(grant.covers(need) for grant in held)
