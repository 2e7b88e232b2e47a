"""Keep nodes of releases that are too old away from Raft. Pure code.

A handshake does not name a release. The first Raft message of a link does: it announces the entry
version that the node supports. If that is too old, the transport closes the link, and handshakes
of that node are refused for a while, which puts the reason into its log.

The node may be upgraded at any time, so it is then let in again. But its link does not count as up
until it has announced a supported version.
"""

from typing import Final

from cluster.core.raft.peers import Hello, PeerRefusal
from tremula.version import OLDEST_PEER

REFUSED_S: Final = 3.0
"""How long the handshakes of an outdated node are refused, before it is asked again."""


class OutdatedPeers:
    """The peers whose last announcement was too old. `now` is monotonic time in seconds."""

    def __init__(self) -> None:
        self._refused: dict[str, tuple[str, float]] = {}  # name -> its uid, and until when

    def add(self, peer: Hello, now: float) -> PeerRefusal:
        """Record that a peer is too old, and return the reason to refuse it."""
        self._refused[peer.name] = peer.uid, now + REFUSED_S
        return _refusal(peer.name)

    def discard(self, name: str) -> None:
        """Record that a peer has announced a supported version."""
        self._refused.pop(name, None)

    def __contains__(self, peer: Hello) -> bool:
        return peer.name in self._refused and self._refused[peer.name][0] == peer.uid

    def refusal(self, peer: Hello, now: float) -> PeerRefusal | None:
        """Return why the handshake of a peer is refused now, if it is."""
        is_refused = peer in self and now < self._refused[peer.name][1]
        return _refusal(peer.name) if is_refused else None


def _refusal(name: str) -> PeerRefusal:
    return PeerRefusal(
        "outdated_release",
        f"{name!r} runs a release before {OLDEST_PEER}. Upgrade all nodes to {OLDEST_PEER} first "
        "and run `cluster upgrade confirm`, or stop all nodes and upgrade them together",
    )
