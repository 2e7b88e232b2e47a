"""Detect that a node's state differs from that of its peers, by comparing digests at run time.

Every node sends its peers the digest of its state at regular log indexes. A node stops if a quorum
of voters agrees on a different digest, because it would serve wrong results. If only a minority
disagrees, it counts the mismatch and continues.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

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
            against: dict[bytes, list[str]] = {}
            for peer in voters:
                if peer in reports and reports[peer] != digests[index]:
                    against.setdefault(reports[peer], []).append(peer)
            for peers in against.values():
                if len(peers) >= quorum:
                    raise Diverged(index, peers)
            if len(reports) >= len(voters) - 1:  # all peers have reported
                for peers in against.values():
                    self.mismatches_with.update(peers)
                del self._reports[index]
