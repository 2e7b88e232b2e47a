"""Assign the partitions of a group to its members. These are pure functions.

The assignment is sticky: a live member keeps its partitions unless it has more than its share. A
free partition goes to the member with the highest rendezvous hash among those below their share, so
every node computes the same result independently.

    owner    next_owner   the partition
    none     -            waits for a member
    A        -            belongs to A
    A        B            A drains it and releases it with a checkpoint; then it belongs to B
"""

import zlib
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

# The changes of a partition that are reported to a member.
ASSIGNED: Final = "assigned"
RELEASING: Final = "releasing"
LOST: Final = "lost"


class Partition(NamedTuple):
    """One partition of a group, as it is stored."""

    number: int
    owner: str | None
    token: int  # fencing token: rises whenever the owner, or what the owner may assume, changes
    next_owner: str | None
    floor: int  # every event of this partition up to here is completed


def partition_of(key: str, partitions: int) -> int:
    """Return the partition of a key (or of the topic, for an event without a key).

    The mapping must never change. It uses CRC-32, which every language has. `partitions` is a power
    of two.
    """
    return zlib.crc32(key.encode()) & (partitions - 1)


def partitions_of(keys: Iterable[str], partitions: int) -> list[int]:
    """Return the `partition_of` each key. Hot path."""
    mask = partitions - 1
    return [checksum & mask for checksum in map(zlib.crc32, map(str.encode, keys))]


def assign(
    group: str,
    partitions: Sequence[Partition],
    members: Sequence[str],
    token: int,
    *,
    leaving: Sequence[str] = (),
    may_move: bool = True,
) -> tuple[list[Partition], int]:
    """Return the new assignment for the live `members`, and the last token issued.

    Members that are `leaving` keep a partition until they release it, and get no new one.

    A partition moves at once from a member that is gone, and in two steps between live members.
    Every member ends with its share, rounded up or down, with as few moves as possible. Without
    `may_move`, live members keep even their surplus, and only free partitions are assigned.
    """
    alive = dict.fromkeys(sorted(members))
    staying = dict.fromkeys(member for member in alive if member not in leaving)
    # If all members are leaving, there is no one to release partitions to.
    holders = _target_owners(group, partitions, staying or alive, may_move)
    result: list[Partition] = []
    for partition, holder in zip(partitions, holders, strict=True):
        owner = partition.owner if partition.owner in alive else None
        if owner is None and holder is not None:
            token += 1
            moved = partition._replace(owner=holder, token=token, next_owner=None)
        else:
            next_owner = None if holder == owner else holder
            moved = partition._replace(owner=owner, next_owner=next_owner)
        result.append(moved)
    return result, token


def rendezvous(group: str, partition: int, member: str) -> int:
    """Return the weight of a member for a partition; the highest wins. This must never change."""
    # Names hold no control characters, so the separator makes the text unambiguous.
    text = f"{group}\0{partition}\0{member}"
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")


def _target_owners(
    group: str, partitions: Sequence[Partition], alive: dict[str, None], may_move: bool
) -> list[str | None]:
    """Return the final owner of each partition."""
    if not alive:
        return [None] * len(partitions)
    holders = [_effective_owner(partition, alive) for partition in partitions]
    held: dict[str, list[Partition]] = {member: [] for member in alive}
    for partition, holder in zip(partitions, holders, strict=True):
        if holder is not None:
            held[holder].append(partition)

    capacity: dict[str, int] = {}
    share, more = divmod(len(partitions), len(alive))
    # The members with the most partitions get the larger shares, which minimizes moves.
    for rank, member in enumerate(sorted(alive, key=lambda name: (-len(held[name]), name))):
        capacity[member] = share + (rank < more) - len(held[member])
        surplus = -capacity[member] if may_move else 0
        for partition in _surplus(group, member, held[member], surplus):
            holders[partition.number] = None
            capacity[member] += 1

    for partition in partitions:
        if holders[partition.number] is None:
            owner = partition.owner
            if owner is None or capacity.get(owner, 0) <= 0:  # otherwise the move is cancelled
                owner = _highest_weight(group, partition.number, capacity)
            holders[partition.number] = owner
            capacity[owner] -= 1
    return holders


def _effective_owner(partition: Partition, alive: dict[str, None]) -> str | None:
    """Return the live member that owns the partition, or that it is moving to."""
    if partition.next_owner in alive:
        return partition.next_owner
    return partition.owner if partition.owner in alive else None


def _surplus(group: str, member: str, held: list[Partition], count: int) -> list[Partition]:
    """Choose the partitions to release: pending moves first, then those with the lowest weight."""
    if count <= 0:
        return []

    def cost(partition: Partition) -> tuple[bool, int, int]:
        arrived = partition.owner == member
        return arrived, rendezvous(group, partition.number, member), partition.number

    return sorted(held, key=cost)[:count]


def _highest_weight(group: str, partition: int, capacity: dict[str, int]) -> str:
    candidates = [member for member, count in capacity.items() if count > 0]
    return max(candidates, key=lambda member: (rendezvous(group, partition, member), member))
