"""A member that replaces another takes over all its partitions, each in a single move."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import groups
from pubsub.consumer_groups import membership
from tests.pubsub.consumer_groups.ownership import owned, release_all
from tests.pubsub.small_machine import SmallMachine
from tremula.groups.assignment import Partition, assign
from tremula.values.rejection import Rejection

TTL = 10_000
MEMBERS = ("a", "b", "c")


@pytest.fixture
def machine() -> SmallMachine:
    machine = SmallMachine()
    machine.publish("k1", "k2", "k3")
    assert machine.do(groups.define, "g", "orders.>", 16, "earliest", 1) == 0
    return machine


def test_a_successor_gets_exactly_its_predecessors_partitions(machine: SmallMachine) -> None:
    """The predecessor's partitions move to the successor on release, and no others move."""
    for member in ("a1", "b1"):
        machine.do(membership.join, "g", member, TTL)
    release_all(machine, "a1")
    before = {member: owned(machine, member) for member in ("a1", "b1")}
    machine.do(membership.join, "g", "a2", TTL, "a1")
    assert all(each.releasing for each in owned(machine, "a1"))
    assert owned(machine, "a2") == []
    assert owned(machine, "b1") == before["b1"]

    release_all(machine, "a1")
    machine.do(membership.leave, "a1", "g")

    moved = [(each.partition, each.floor) for each in owned(machine, "a2")]
    assert moved == [(each.partition, each.floor) for each in before["a1"]]
    assert owned(machine, "b1") == before["b1"]


def test_a_draining_member_gets_no_freed_partitions(machine: SmallMachine) -> None:
    """Partitions freed while a predecessor is draining go to the members that stay."""
    machine.do(membership.join, "g", "a1", TTL)
    machine.do(membership.join, "g", "b1", TTL)
    release_all(machine, "a1")
    machine.do(membership.join, "g", "a2", TTL, "a1")
    machine.do(membership.leave, "b1")
    assert len(owned(machine, "a1")) == 8
    assert len(owned(machine, "a2")) == 8
    assert all(each.releasing for each in owned(machine, "a1"))


def test_a_predecessor_stays_when_its_successor_dies(machine: SmallMachine) -> None:
    """If no other member remains, the predecessor keeps its partitions."""
    machine.do(membership.join, "g", "a1", TTL)
    machine.do(membership.join, "g", "a2", TTL, "a1")
    machine.do(membership.leave, "a2")
    assert len(owned(machine, "a1")) == 16
    assert not any(each.releasing for each in owned(machine, "a1"))


def test_rejoining_clears_the_leaving_mark(machine: SmallMachine) -> None:
    """A predecessor that rejoins is no longer marked as leaving."""
    machine.do(membership.join, "g", "a1", TTL)
    machine.do(membership.join, "g", "a2", TTL, "a1")
    machine.do(membership.join, "g", "a1", TTL)
    shares = [len(owned(machine, member)) for member in ("a1", "a2")]
    assert sum(shares) == 16
    machine.do(membership.leave, "a2")
    assert len(owned(machine, "a1")) == 16


@pytest.mark.parametrize("predecessor", ["a2", 7, "", "x\n"])
def test_an_invalid_predecessor_is_rejected(machine: SmallMachine, predecessor: Any) -> None:
    """A join is rejected unless its predecessor is a valid name other than the member's own."""
    refused = machine.do(membership.join, "g", "a2", TTL, predecessor)
    assert isinstance(refused, Rejection)
    assert refused.code == "malformed"
    assert owned(machine, "a2") == []


def test_an_unknown_predecessor_is_ignored(machine: SmallMachine) -> None:
    """An unknown predecessor is ignored, so a restarted process need not know if it has expired."""
    machine.do(membership.join, "g", "a2", TTL, "a1")
    assert len(owned(machine, "a2")) == 16
    machine.do(membership.join, "g", "a1", TTL)
    release_all(machine, "a2")
    assert len(owned(machine, "a1")) == 8, "it was never marked"


def test_a_removed_group_and_a_member_that_left_leave_no_mark(machine: SmallMachine) -> None:
    """The `group_leavers` table holds only current members."""
    count = "SELECT count(*) FROM group_leavers"
    machine.do(membership.join, "g", "a1", TTL)
    machine.do(membership.join, "g", "a2", TTL, "a1")
    assert machine.connection.execute(count).get == 1
    machine.do(membership.leave, "a1")
    assert machine.connection.execute(count).get == 0
    machine.do(membership.join, "g", "a3", TTL, "a2")
    machine.do(groups.delete_group, "g")
    assert machine.connection.execute(count).get == 0


@st.composite
def cases(draw: st.DrawFn) -> tuple[list[Partition], list[str], list[str]]:
    owners = st.none() | st.sampled_from(MEMBERS)
    partitions = []
    for number in range(draw(st.sampled_from([1, 2, 4, 8]))):
        owner = draw(owners)
        next_owner = draw(owners) if owner is not None else None
        next_owner = None if next_owner == owner else next_owner
        partitions.append(Partition(number, owner, number + 1, next_owner, 0))
    members = draw(st.lists(st.sampled_from(MEMBERS), unique=True))
    leaving = draw(st.lists(st.sampled_from(members), unique=True)) if members else []
    return partitions, members, leaving


@pytest.mark.slow
@given(cases(), st.booleans())
def test_leaving_members_end_with_no_partitions(
    case: tuple[list[Partition], list[str], list[str]], may_move: bool
) -> None:
    """Every partition ends up with a member that stays, and a live owner keeps it until release."""
    before, members, leaving = case
    after, token = assign("g", before, members, 99, leaving=leaving, may_move=may_move)
    staying = [member for member in members if member not in leaving] or members
    for old, new in zip(before, after, strict=True):
        if members:
            assert (new.next_owner or new.owner) in staying
        if old.owner in members:
            assert (old.owner, old.token) == (new.owner, new.token)
    again = assign("g", after, members, token, leaving=leaving, may_move=may_move)
    assert again == (after, token)
