"""Decide from digests whether a node's state differs from that of its peers.

A node is damaged if a quorum of voters agrees on a different digest. If only a minority disagrees,
it counts the mismatch and continues. `compare_digests` applies that rule to the hashes of what is
stored (comparison.py). `Divergence` applies it to the digests of the applied entries, which every
node sends its peers at regular log indexes.

This module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from cluster.core.machine.corruption import CorruptState
from cluster.core.storage.datadir import STATE

EVERY_ENTRIES = 64
"""Digests are sent at multiples of this index."""
REPORTS_MAX = 64
"""The number of indexes for which the peers' digests are kept."""


class Diverged(CorruptState):
    """This node's state differs from the majority's."""

    def __init__(self, index: int, peers: Sequence[str]) -> None:
        super().__init__(STATE, f"it differs from that of {', '.join(peers)} at log index {index}")
        self.index = index
        self.peers = tuple(peers)


class ComparisonVerdict(NamedTuple):
    """The outcome of a comparison for one node. Members that abstained are in neither list."""

    agreeing: Sequence[str] = ()  # including the node itself
    differing: Sequence[str] = ()
    is_confirmed: bool = False  # a quorum of voters has the node's digest
    is_outvoted: bool = False  # a quorum of voters agrees on another

    @property
    def has_agreeing_peer(self) -> bool:
        """Whether another member has the same rows."""
        return len(self.agreeing) > 1

    @property
    def is_disputed(self) -> bool:
        """Whether the node's state may be the wrong one."""
        return bool(self.differing) and not self.is_confirmed


def compare_digests(
    node: str,
    digests: Mapping[str, bytes],
    voters: Sequence[str],
    quorum: int,
    unconfirmed: Collection[str] = (),
) -> ComparisonVerdict:
    """Compare the digest of `node` with those of the other members.

    The `unconfirmed` ones have a copy of another's state, and cannot outvote a node.
    """
    own = digests[node]
    votes = Counter(digests[voter] for voter in voters if voter in digests)
    against = votes - Counter(digests[voter] for voter in voters if voter in unconfirmed)
    return ComparisonVerdict(
        agreeing=sorted(name for name in digests if digests[name] == own),
        differing=sorted(name for name in digests if digests[name] != own),
        is_confirmed=votes[own] >= quorum,
        is_outvoted=any(count >= quorum for digest, count in against.items() if digest != own),
    )


class Divergence:
    """One node's view of the others' digests."""

    def __init__(self) -> None:
        self._reports: dict[int, dict[str, bytes]] = {}
        self.next_index = EVERY_ENTRIES  # no digest is due before it
        self.mismatches_with: Counter[str] = Counter()

    @property
    def mismatches(self) -> int:
        """How often a peer's state has differed from this node's."""
        return self.mismatches_with.total()

    def due(self, applied_index: int, digests: Mapping[int, bytes]) -> tuple[int, bytes] | None:
        """Return the `(index, digest)` to send to the peers, if a new one is due."""
        index = applied_index - applied_index % EVERY_ENTRIES
        if index < self.next_index or index not in digests:
            return None
        self.next_index = index + EVERY_ENTRIES
        return index, digests[index]

    def report(self, peer: str, index: int, digest: bytes) -> None:
        self._reports.setdefault(index, {})[peer] = digest
        while len(self._reports) > REPORTS_MAX:
            del self._reports[min(self._reports)]

    def check(self, digests: Mapping[int, bytes], voters: Sequence[str], quorum: int) -> None:
        """Compare the digests received so far.

        Raises Diverged if a quorum agrees on another one.
        """
        for index in [index for index in sorted(self._reports) if index in digests]:
            reports = self._reports[index]
            of_voters = {peer: reports[peer] for peer in voters if peer in reports}
            verdict = compare_digests("", {"": digests[index], **of_voters}, voters, quorum)
            if verdict.is_outvoted:
                raise Diverged(index, verdict.differing)
            if len(reports) >= len(voters) - 1:  # all peers have reported
                self.mismatches_with.update(verdict.differing)
                del self._reports[index]
