"""Partition assignment: balanced, sticky, deterministic, and two-step between live members."""

from itertools import product
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tremula.groups.strategies import groups
from tremula.groups.assignment import Partition, assign, partition_of, partitions_of, rendezvous


def fresh(count: int) -> list[Partition]:
    return [Partition(number, None, 0, None, 0) for number in range(count)]


def holder(partition: Partition, members: list[str]) -> str | None:
    """Return the partition's next owner, or else its owner, considering only live members."""
    for member in (partition.next_owner, partition.owner):
        if member in members:
            return member
    return None


def fewest_moves(before: list[str | None], members: list[str]) -> int:
    """Return the minimum number of held partitions that must move, found by brute force."""
    share, more = divmod(len(before), len(members))
    balanced = sorted([share + 1] * more + [share] * (len(members) - more))
    return min(
        sum(old is not None and old != new for old, new in zip(before, after, strict=True))
        for after in product(members, repeat=len(before))
        if sorted(after.count(member) for member in members) == balanced
    )


@given(groups())
def test_assignment_is_balanced_with_the_fewest_moves(
    case: tuple[list[Partition], list[str]],
) -> None:
    """Every member gets its share, and no other balanced assignment moves fewer partitions."""
    before, members = case
    after, _ = assign("g", before, members, 9)
    old = [holder(partition, members) for partition in before]
    new = [partition.next_owner or partition.owner for partition in after]

    if not members:
        assert new == [None] * len(before)
        return
    share, more = divmod(len(before), len(members))
    counts = sorted(new.count(member) for member in members)
    assert sorted([share + 1] * more + [share] * (len(members) - more)) == counts
    moves = sum(a is not None and a != b for a, b in zip(old, new, strict=True))
    assert fewest_moves(old, members) == moves


@given(groups())
def test_only_partitions_of_dead_members_move_immediately(
    case: tuple[list[Partition], list[str]],
) -> None:
    """A live owner keeps its partition and token until release; a dead one loses it immediately."""
    before, members = case
    after, token = assign("g", before, members, 9)

    fresh_tokens = []
    for old, new in zip(before, after, strict=True):
        assert old.floor == new.floor
        if old.owner in members:
            assert (old.owner, old.token) == (new.owner, new.token)
            assert new.next_owner is None or new.next_owner in members
            assert new.next_owner != new.owner
        elif members:
            assert new.owner in members
            assert new.next_owner is None
            fresh_tokens.append(new.token)
    assert fresh_tokens == list(range(10, token + 1))


@pytest.mark.slow
@given(groups(), st.randoms(use_true_random=False))
def test_the_order_of_members_does_not_matter(
    case: tuple[list[Partition], list[str]], random: Random
) -> None:
    """Two nodes that list the members in different orders compute the same assignment."""
    before, members = case
    shuffled = members[:]
    random.shuffle(shuffled)

    assert assign("g", before, members, 9) == assign("g", before, shuffled, 9)


@pytest.mark.slow
@given(groups())
def test_assignment_is_idempotent(case: tuple[list[Partition], list[str]]) -> None:
    """Assigning again with the same members is a no-op."""
    before, members = case
    after, token = assign("g", before, members, 9)

    assert assign("g", after, members, token) == (after, token)


def test_a_new_member_takes_only_its_share() -> None:
    """A third member takes 5 of 16 partitions, and nothing moves between the other two."""
    two, token = assign("g", fresh(16), ["a", "b"], 0)
    three, _ = assign("g", two, ["a", "b", "c"], token)

    moving = [partition for partition in three if partition.next_owner is not None]
    assert len(moving) == 5
    assert {partition.next_owner for partition in moving} == {"c"}
    assert [p.owner for p in two] == [p.owner for p in three]


def test_a_move_is_cancelled_when_the_next_owner_dies() -> None:
    """If the next owner dies before the handover, the current owner keeps the partition."""
    two, token = assign("g", fresh(4), ["a", "b"], 0)
    three, token = assign("g", two, ["a", "b", "c"], token)

    assert assign("g", three, ["a", "b"], token) == (two, token)


def test_pending_transfers_are_dropped_first() -> None:
    """A member over its share first drops pending transfers, so fewer partitions are drained."""
    arrived = [Partition(n, "b", n + 1, None, 0) for n in (0, 1)]
    pending = [Partition(2, "a", 3, "b", 0)]
    rest = [Partition(3, "a", 4, None, 0)]
    for group in "efghij":
        after, _ = assign(group, [*arrived, *pending, *rest], ["a", "b"], 4)

        assert after == [*arrived, Partition(2, "a", 3, None, 0), *rest]


def test_an_owner_below_its_share_cancels_the_move() -> None:
    """When a transfer is dropped, an owner below its share keeps the partition, even if other
    members have capacity."""
    before = [Partition(0, "a", 1, "b", 0), *(Partition(n, "b", n + 1, None, 0) for n in (1, 2, 3))]
    for group in "efghij":
        after, _ = assign(group, before, ["a", "b", "c"], 4)

        assert after[0] == Partition(0, "a", 1, None, 0)


def test_partitions_with_the_lowest_weight_are_released() -> None:
    """A member releases the partitions for which its rendezvous weight is lowest."""
    before = [Partition(n, "a", n + 1, None, 0) for n in range(8)]
    after, _ = assign("g", before, ["a", "b"], 8)

    released = {p.number for p in after if p.next_owner == "b"}
    assert released == set(sorted(range(8), key=lambda n: rendezvous("g", n, "a"))[:4])


def test_a_single_partition_waits_for_a_member() -> None:
    """A partition is unowned while the group is empty, and goes to the first member."""
    assert assign("g", fresh(1), [], 0) == (fresh(1), 0)
    assert assign("g", fresh(1), ["a"], 0) == ([Partition(0, "a", 1, None, 0)], 1)


@pytest.mark.parametrize(
    ("key", "expected"),
    [("", 0), ("a", 3), ("packages/bash/5.2", 2), ("日本", 12), ("orders.created", 13)],
)
def test_the_partition_of_a_key_is_golden(key: str, expected: int) -> None:
    """A key's partition never changes, because stored floors depend on it."""
    assert expected == partition_of(key, 16)
    assert partition_of(key, 1) == 0


def test_the_rendezvous_weight_is_golden() -> None:
    """Nodes of different releases must agree on weights."""
    assert rendezvous("g", 3, "a") == 405_622_147_435_534_178


def test_an_assignment_is_golden() -> None:
    """Every process and release computes the same assignment, so that nodes agree on owners."""
    after, token = assign("g", fresh(16), ["c", "a", "b"], 0)

    assert token == 16
    assert "".join(partition.owner or "-" for partition in after) == "accccbaabcaaabbb"


@given(st.text(max_size=20), st.sampled_from([1, 2, 4, 8, 16, 256]))
def test_a_partition_is_in_range(key: str, partitions: int) -> None:
    """Every key maps to a valid partition, and doubling the count splits each partition in two."""
    assert 0 <= partition_of(key, partitions) < partitions
    assert partition_of(key, partitions * 2) % partitions == partition_of(key, partitions)


@pytest.mark.slow
@given(st.lists(st.text()), st.sampled_from([1, 2, 16, 256]))
def test_many_keys_map_as_each_does(keys: list[str], count: int) -> None:
    """The bulk form is the same mapping."""
    assert partitions_of(keys, count) == [partition_of(key, count) for key in keys]
