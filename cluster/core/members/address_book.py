"""The addresses that nodes advertise, in addition to those in the Raft configuration.

A node is identified by its name and the uid of its data directory, never by its address, because it
may restart with another one. The addresses here are only hints: the handshake shows which node
actually listens there.

Pure code, no I/O.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from tremula.net.address import Address, parse_address

ADDRESSES_MAX = 8  # per node; the newest are kept
NODES_MAX = 1024
GOSSIPED_MAX = 8 * ADDRESSES_MAX * NODES_MAX  # during the lifetime of a process


class AddressBook:
    """The addresses that one node knows. `own` are the addresses at which it can be reached."""

    def __init__(self, name: str, uid: str, own: Iterable[Address]) -> None:
        self._own = [[name, uid, str(address)] for address in dict.fromkeys(own)]
        self._name = name
        # (name, uid) -> addresses, newest first
        self._learned: dict[tuple[str, str], list[str]] = {}
        self._gossiped: set[tuple[str, ...]] = set()

    def record(self, name: str, uid: str, address: str, source: str = "") -> bool:
        """Record an address, and return True if it is new.

        `source` is the address that the node connected from, if it advertised the address itself. A
        node that listens on all interfaces does not know which of them this node sees.
        """
        try:
            parsed = parse_address(address)
            if parsed.is_unspecified and source:
                parsed = parsed._replace(host=source.rpartition(":")[0].strip("[]"))
        except ValueError:
            return False
        if name == self._name or parsed.is_unspecified:
            return False
        known = self._learned.get((name, uid), [])
        if str(parsed) in known:
            return False
        if len(self._learned) >= NODES_MAX and (name, uid) not in self._learned:
            self._learned.pop(next(iter(self._learned)))
        self._learned[name, uid] = [str(parsed), *known][:ADDRESSES_MAX]
        return True

    def record_all(self, rows: Sequence[Sequence[str]], source: str) -> bool:
        """Record the rows of another node's `advertisement`; return True if any is new."""
        news = [self.record(name, uid, address, source) for name, uid, address in rows]
        return any(news)

    def advertisement(self) -> dict[str, Any]:
        """Return a message with all known addresses, for another node."""
        return {"type": "whereabouts", "known": self._own + self._rows()}

    def has_ungossiped(self) -> bool:
        """Return whether there are addresses that this node has not yet gossiped to its peers.

        No address is gossiped twice. Otherwise a node that evicted an address would receive it
        again as new, and two nodes would exchange it forever.
        """
        news = {tuple(row) for row in self._rows()} - self._gossiped
        if len(self._gossiped) + len(news) > GOSSIPED_MAX:
            return False
        self._gossiped |= news
        return bool(news)

    def _rows(self) -> list[list[str]]:
        return [
            [*node_id, address] for node_id, known in self._learned.items() for address in known
        ]

    def encode(self) -> str:
        """Serialize the learned addresses for the next start, when this node may have moved
        itself."""
        return json.dumps(self._rows())

    def restore(self, encoded: str) -> None:
        """Load the result of `encode`, which lists the newest addresses first."""
        for name, uid, address in reversed(json.loads(encoded)):
            self.record(name, uid, address)

    def routes(self) -> dict[str, list[str]]:
        """Return the known addresses by name, whatever the uid."""
        routes: dict[str, list[str]] = {}
        for name, _, address in self._rows():
            routes.setdefault(name, []).append(address)
        return routes

    def find(self, name: str, uid: str) -> list[str]:
        """Return the known addresses of the node with this name and uid, newest first."""
        return self._learned.get((name, uid), [])
