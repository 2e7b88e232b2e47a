"""The rebalance cooldown delays moves between live members, but not of unowned partitions."""

from typing import Any

from hypothesis import given

from pubsub import groups
from pubsub.consumer_groups import membership
from tests.pubsub.consumer_groups.ownership import partitions, release_all
from tests.pubsub.small_machine import SmallMachine
from tests.tremula.groups.strategies import groups as assignments
from tremula.groups.assignment import assign

TTL = 3_600_000
COOLDOWN = 1_000


def make(cooldown_ms: int = COOLDOWN) -> SmallMachine:
    machine = SmallMachine()
    options = {"cooldown_ms": cooldown_ms}
    machine.do(groups.define, "g", ">", 4, "latest", 1, options)
    return machine


def holders(machine: SmallMachine) -> list[str]:
    return sorted(str(p["next_owner"] or p["owner"]) for p in partitions(machine))


@given(assignments())
def test_live_members_keep_their_partitions_without_moves(case: Any) -> None:
    """With moves disabled, only unowned partitions are assigned, to members below their share."""
    before, members = case
    after, _ = assign("g", before, members, 9, may_move=False)
    share, more = divmod(len(before), max(1, len(members)))

    for old, new in zip(before, after, strict=True):
        held = next((m for m in (old.next_owner, old.owner) if m in members), None)
        now = new.next_owner or new.owner
        assert now is not None or not members
        if held is not None:
            assert now == held
    assigned = [new.next_owner or new.owner for new in after]
    for member in members:
        had = sum(
            next((m for m in (p.next_owner, p.owner) if m in members), None) == member
            for p in before
        )
        assert assigned.count(member) <= max(had, share + bool(more))
    assert assign("g", after, members, 99, may_move=False)[0] == after


def test_a_new_member_waits_for_the_cooldown() -> None:
    """The first move happens immediately, and the next only after the cooldown."""
    machine = make()
    machine.do(membership.join, "g", "a", TTL)
    machine.do(membership.join, "g", "b", TTL)
    assert holders(machine) == ["a", "a", "b", "b"]
    release_all(machine, "a")
    machine.elapsed_ms = 400
    machine.do(membership.join, "g", "c", TTL)
    assert holders(machine) == ["a", "a", "b", "b"]
    assert membership.next_rebalance(machine.connection) == COOLDOWN

    machine.elapsed_ms = COOLDOWN - 1
    assert machine.do(membership.rebalance, COOLDOWN) == 0
    machine.elapsed_ms = COOLDOWN
    assert machine.do(membership.rebalance, COOLDOWN) == 1

    assert holders(machine) in (["a", "a", "b", "c"], ["a", "b", "b", "c"])
    assert membership.next_rebalance(machine.connection) is None


def test_partitions_of_a_departed_member_move_immediately() -> None:
    """A departed member's partitions go to the least loaded members even during the cooldown."""
    machine = make()
    machine.do(membership.join, "g", "a", TTL)
    machine.do(membership.join, "g", "b", TTL)
    release_all(machine, "a")
    machine.do(membership.join, "g", "c", TTL)

    machine.do(membership.leave, "b")

    assert [p["owner"] for p in partitions(machine)].count("c") == 2
    assert holders(machine) == ["a", "a", "c", "c"]
    assert membership.next_rebalance(machine.connection) is None


def test_a_rolling_restart_moves_nothing_between_live_members() -> None:
    """A member that rejoins during the cooldown gets only the partitions that the next one
    leaves."""
    machine = make()
    for member in "ab":
        machine.do(membership.join, "g", member, TTL)
        release_all(machine, "a")
    machine.elapsed_ms = 10 * COOLDOWN
    tokens = sum(p["token"] for p in partitions(machine))
    moves = 0
    for member in "ab":
        before = partitions(machine)
        machine.do(membership.leave, member)
        machine.elapsed_ms += 100
        machine.do(membership.join, "g", member, TTL)
        after = partitions(machine)
        moves += sum(a["owner"] != b["owner"] for a, b in zip(before, after, strict=True))
        assert not any(p["next_owner"] for p in after)
    assert moves == 6  # two, then all four of the survivor's
    assert sum(p["token"] for p in partitions(machine)) > tokens


def test_no_moves_are_recorded_without_a_cooldown() -> None:
    """After a group's cooldown is removed, the next rebalance clears its record of moves."""
    machine = make()
    for member in "abc":
        machine.do(membership.join, "g", member, TTL)
    assert membership.next_rebalance(machine.connection) == COOLDOWN

    machine.do(groups.define, "g", ">", 4, "latest", 2, {})
    machine.elapsed_ms = COOLDOWN
    assert machine.do(membership.rebalance, COOLDOWN) == 1

    assert "c" in holders(machine)
    assert membership.next_rebalance(machine.connection) is None
    assert machine.connection.execute("SELECT count(*) FROM group_moves").get == 0
