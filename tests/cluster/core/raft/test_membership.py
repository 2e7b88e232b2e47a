"""Raft configurations: quorums and single-server changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.raft.membership import Member, Membership, cluster_id
from tests.cluster.core.raft.ensemble import member

ABC = Membership(member(name) for name in "abc")


def test_members_are_sorted_by_name() -> None:
    """Members are sorted by name, so nodes that read rows in different orders still agree."""
    backwards = Membership(member(name) for name in "cba")
    assert backwards == ABC
    assert hash(backwards) == hash(ABC)
    assert backwards.voters == ("a", "b", "c")
    assert backwards.encode() == ABC.encode()


def test_only_voters_make_a_quorum() -> None:
    """Learners, non-members and duplicate votes do not count towards a quorum."""
    members = ABC.with_learner("d", "uid-d", "d:1")
    assert members.quorum == 2
    assert members.is_quorum(["a", "c"])
    assert not members.is_quorum(["a", "a", "d", "z"])


@pytest.mark.slow
@given(st.sets(st.sampled_from("abcdefg"), min_size=1), st.data())
def test_two_quorums_always_share_a_voter(names: set[str], data: st.DataObject) -> None:
    """Quorums from before and after a single-server change always overlap."""
    before = Membership(member(name) for name in names)
    changed = data.draw(st.sampled_from("abcdefg"))
    after = (
        before.without(changed)
        if changed in names
        else Membership([*before.members, member(changed)])
    )
    one = data.draw(st.sets(st.sampled_from("abcdefg")))
    other = data.draw(st.sets(st.sampled_from("abcdefg")))
    if before.is_quorum(one) and after.voters and after.is_quorum(other):
        assert one & other


def test_changes_return_a_new_configuration() -> None:
    """Adding, promoting and removing each return a new configuration and leave the old
    unchanged."""
    learning = ABC.with_learner("d", "uid-d", "d:1")
    assert (learning.voters, learning.learners) == (("a", "b", "c"), ("d",))
    voting = learning.with_voter("d")
    assert (voting.voters, voting.learners, voting.quorum) == (("a", "b", "c", "d"), (), 3)
    assert voting.without("d") == ABC
    assert learning.learners == ("d",)


def test_a_member_is_identified_by_name_and_uid() -> None:
    """A member's uid distinguishes a wiped data directory from the original with the same name."""
    assert ABC.has("a", "uid-a")
    assert not ABC.has("a", "another")
    assert not ABC.has("d", "uid-d")
    assert ABC.get("d") is None
    with pytest.raises(ValueError, match="same name"):
        ABC.with_learner("a", "another", "a:2")


def test_a_configuration_round_trips() -> None:
    """A configuration survives encoding and decoding, and an unknown role is rejected."""
    members = ABC.with_learner("d", "uid-d", "d:1")
    assert Membership.decode(members.encode()) == members
    with pytest.raises(ValueError, match="witness"):
        Membership.decode([["a", "uid-a", "a:1", "witness"]])


def test_the_cluster_id_derives_from_the_initial_members() -> None:
    """The cluster id depends on the initial members' identities, not their order or addresses."""
    assert cluster_id(ABC) == cluster_id(Membership(member(name) for name in "cab"))
    assert len(cluster_id(ABC)) == 32
    elsewhere = [m._replace(address="elsewhere:1") for m in ABC.members]
    assert cluster_id(Membership(elsewhere)) == cluster_id(ABC)
    wiped = Membership([*ABC.without("c").members, Member("c", "new", "c:1", "voter")])
    assert cluster_id(wiped) != cluster_id(ABC)
