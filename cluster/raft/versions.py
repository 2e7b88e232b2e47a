"""Choose the entry version that a leader writes: the newest that every member supports.

A member would have to stop at an entry that is too new, and would give a different result for an
unknown operation. Nodes therefore announce their version when a session begins. Once an entry of a
version is applied, every later leader may write that version immediately.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.machine.operations import VERSION, VERSION_MIN


class EntryVersions:
    """The peers' entry versions. `agreed` is the version in the applied state."""

    __slots__ = ("_known", "agreed")

    def __init__(self, agreed: int = VERSION_MIN) -> None:
        self.agreed = agreed
        self._known: dict[str, int] = {}

    def record(self, peer: str, version: int) -> None:
        """Record that `peer` supports entries up to `version`, for the current session only."""
        self._known[peer] = version

    def forget(self, peer: str) -> None:
        """Forget a disconnected peer's version; it may return as an older release."""
        self._known.pop(peer, None)

    def newest(self, peers: Iterable[str]) -> int:
        """Return the version to write, given the other members. Hot path once agreed."""
        if self.agreed >= VERSION:
            return VERSION
        known = min((self._known.get(peer, VERSION_MIN) for peer in peers), default=VERSION)
        return max(self.agreed, min(known, VERSION))
