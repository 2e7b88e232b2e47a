"""Choose the entry version that a leader writes: the newest that every member supports and allows.

The *entry version* is the format of log entries, and determines which operations exist. An operator
can *hold* it at an older value during an upgrade, so that nodes can still be rolled back.

A member would have to stop at an entry that is too new, and would give a different result for an
unknown operation. Nodes therefore announce their version when a session begins. A node that holds
the version back announces the held one, and separately the newest that it supports. Once an entry
of a version is applied, every later leader may write that version immediately.

No leader writes a version below `SERVED_MIN`, which every accepted peer supports. So a cluster with
an older state moves on with only a majority up. If a connected member holds such a version, writing
would end its hold unasked, and the leader steps down instead.
"""

from collections.abc import Iterable
from typing import NamedTuple

from cluster.core.raft.entry_format import SERVED_MIN, VERSION, VERSION_MIN
from cluster.core.raft.messages import Message


class Support(NamedTuple):
    """The newest entry version that a node supports, and the older one that it holds, if any."""

    newest: int
    held: int | None = None

    @classmethod
    def decode(cls, message: Message) -> Support:
        allowed, newest = message["entry_version"], message.get("supported")
        return cls(newest, allowed) if isinstance(newest, int) else cls(allowed)

    def encode(self) -> Message:
        extra = {} if self.held is None else {"supported": self.newest}
        return {"type": "release", "entry_version": self.held or self.newest, **extra}


_UNKNOWN = Support(SERVED_MIN)


class EntryVersions:
    """The members' entry versions. `agreed` is the version in the applied state.

    While `is_confirming`, the leader ignores every hold.
    """

    __slots__ = ("_known", "agreed", "is_confirming", "own")

    def __init__(self, held: int | None = None) -> None:
        self.agreed = VERSION_MIN
        self.own = Support(VERSION, held if held and held < VERSION else None)
        self.is_confirming = False
        self._known: dict[str, Support] = {}

    @property
    def active_hold(self) -> int | None:
        """The version that this node holds, until the cluster has moved on to the newest."""
        return self.own.held if self.agreed < VERSION else None

    def record(self, peer: str, support: Support) -> None:
        """Record what `peer` announced, for the current session only."""
        self._known[peer] = support

    def forget(self, peer: str) -> None:
        """Forget a disconnected peer's version; it may return as an older release."""
        self._known.pop(peer, None)

    def find(self, peer: str) -> Support | None:
        """Return what `peer` announced, or None if it is not connected."""
        return self._known.get(peer)

    def newest(self, peers: Iterable[str]) -> int:
        """Return the version to write, given the other members. Hot path once agreed."""
        if self.agreed >= VERSION:
            return VERSION
        members = [self.own, *(self._known.get(peer, _UNKNOWN) for peer in peers)]
        allowed = min(m.newest if self.is_confirming else m.held or m.newest for m in members)
        return max(self.agreed, allowed, SERVED_MIN)

    def outdated_holders(self, own_name: str, members: Iterable[str]) -> list[str]:
        """Return the members that keep the cluster below `SERVED_MIN` with their holds."""
        if self.agreed >= SERVED_MIN or self.is_confirming:
            return []
        known = self._known | {own_name: self.own}
        holds = {name: known.get(name, _UNKNOWN).held for name in members}
        return [name for name, held in holds.items() if held and held < SERVED_MIN]
