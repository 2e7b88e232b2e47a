"""The nodes that have contacted this one, used to resolve the name in `member add`.

Several data directories may have used one name. Only one that is present may be added: the one that
has a session now, or one that was just refused because its uid differs from the member's. Otherwise
`member add` could restore the uid of a directory that has since been wiped.

Pure code, no I/O.
"""

from collections.abc import Iterable

from cluster.core.raft.peers import Hello

REFUSED_TTL_S = 5.0  # a refused node reconnects every one or two seconds
NAMES_MAX = 1024


class KnownPeers:
    """The most recent handshake of each node that has contacted this one."""

    def __init__(self) -> None:
        self._handshakes: dict[str, Hello] = {}
        self._refused: dict[str, tuple[Hello, float]] = {}

    def record_handshake(self, other: Hello) -> None:
        """Record that a session with `other` began."""
        _put_bounded(self._handshakes, other.name, other)
        if (refused := self._refused.get(other.name)) and refused[0].uid == other.uid:
            del self._refused[other.name]  # from now on, its session shows whether it is present

    def record_refusal(self, other: Hello, now: float) -> None:
        """Record that `other` was refused because a member has its name.

        It may replace that member.
        """
        _put_bounded(self._refused, other.name, (other, now))

    def handshakes(self) -> Iterable[Hello]:
        return self._handshakes.values()

    def names(self) -> Iterable[str]:
        """Return the name of every node that has made contact, even if it was refused."""
        return self._handshakes | self._refused

    def candidate(self, name: str, connected_uid: str | None, now: float) -> Hello | None:
        """Return the node that would be added as `name`. `connected_uid` is that of its session.

        Return None while there are two candidates. After a power failure the old directory's
        session stays open for a while, until the new directory reconnects and replaces it.
        """
        met = self._handshakes.get(name)
        connected = met if met is not None and met.uid == connected_uid else None
        other, at = self._refused.get(name, (None, 0.0))
        if other is None or now - at > REFUSED_TTL_S:
            return connected
        return other if connected is None or connected.uid == other.uid else None


def _put_bounded[T](known: dict[str, T], name: str, value: T) -> None:
    if name not in known and len(known) >= NAMES_MAX:
        known.pop(next(iter(known)))
    known[name] = value
