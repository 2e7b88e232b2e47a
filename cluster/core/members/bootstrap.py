"""Bootstrap: a node either forms a cluster with its configured peers or joins an existing one.

The configured peer list is used once, while no peer has a cluster yet. When all peers are
connected and none has a cluster, they become the initial members. The cluster id is a digest of
their names and uids, so each of them computes the same id.

A peer that already has a cluster reports its id and its initial members. A node that is among them
(same uid) continues as one; any other node waits to be added. A node whose data directory was wiped
can therefore never start a second cluster.

Pure code, no I/O.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from cluster.core.raft.membership import Member, Membership, cluster_id
from cluster.core.raft.peers import Hello


class ClusterIdentity(NamedTuple):
    """The cluster that the node belongs to from now on, and its initial members."""

    cluster_id: str
    founders: list[list[str]]


class Bootstrap:
    """The handshakes that a node without a cluster has received so far."""

    def __init__(self, name: str, uid: str, address: str, peers: Mapping[str, str]) -> None:
        self._own = Member(name, uid, address, "voter")
        self._peers = {peer: at for peer, at in peers.items() if peer != name}
        self._handshakes: dict[str, Hello] = {}

    @property
    def missing(self) -> list[str]:
        """The configured peers that have not responded yet."""
        return [peer for peer in self._peers if peer not in self._handshakes]

    def record_handshake(self, other: Hello) -> None:
        self._handshakes[other.name] = other

    def decide(
        self, joins: bool, connected_uid: Callable[[str], str | None]
    ) -> ClusterIdentity | None:
        """Return the node's cluster once it is certain. With `joins`, never form a new one.

        `connected_uid(name)` returns the uid of that peer if it has a session now. One that has
        left since its handshake may have been restored from a backup meanwhile.
        """
        for other in self._handshakes.values():
            if other.cluster_id is not None and self._is_trusted(other):
                return ClusterIdentity(other.cluster_id, other.founders)
        if joins or self.missing:
            return None
        if any(connected_uid(peer) != self._handshakes[peer].uid for peer in self._peers):
            return None
        others = (
            Member(peer, self._handshakes[peer].uid, address, "voter")
            for peer, address in self._peers.items()
        )
        founders = Membership([self._own, *others])
        return ClusterIdentity(cluster_id(founders), founders.encode())

    def _is_trusted(self, other: Hello) -> bool:
        """With a peer list, trust only its nodes and those that expect this node at its address, so
        that a node of another cluster that happens to connect cannot take this node over."""
        own = self._own
        is_expected = any(
            (name, address) == (own.name, own.address) for name, _, address, *_ in other.members
        )
        return not self._peers or other.name in self._peers or is_expected
