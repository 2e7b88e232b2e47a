"""Where nodes say that they can be found, beside the address that the configuration in the log has.

A node is known by its name and the uid of its data directory, never by its address: it may come
back with another one. What is heard here are hints: whoever follows one finds out by the greeting
who lives there.

May not: touch a socket or a clock. Decisions only.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

from cluster.config import Address, parse_address

ADDRESSES_MAX = 8  # of one node, the newest
NODES_MAX = 1024
PASSED_ON_MAX = 8 * ADDRESSES_MAX * NODES_MAX  # in the life of a process


class AddressBook:
    """One node's. `own` are the addresses at which this node may be reached."""

    def __init__(self, name: str, uid: str, own: Iterable[Address]) -> None:
        self._own = [[name, uid, str(address)] for address in dict.fromkeys(own)]
        self._name = name
        self._heard: dict[tuple[str, str], list[str]] = {}  # (name, uid) -> the newest first
        self._passed_on: set[tuple[str, ...]] = set()

    def hear(self, name: str, uid: str, address: str, source: str = "") -> bool:
        """True if that is news. `source` is where the node `name` called from, if it was itself:
        one that listens on all its addresses does not know which of them is seen from here."""
        try:
            told = parse_address(address)
            if told.is_unspecified and source:
                told = told._replace(host=source.rpartition(":")[0].strip("[]"))
        except ValueError:
            return False
        if name == self._name or told.is_unspecified:
            return False
        known = self._heard.get((name, uid), [])
        if str(told) in known:
            return False
        if len(self._heard) >= NODES_MAX and (name, uid) not in self._heard:
            self._heard.pop(next(iter(self._heard)))
        self._heard[name, uid] = [str(told), *known][:ADDRESSES_MAX]
        return True

    def hear_all(self, rows: Sequence[Sequence[str]], source: str) -> bool:
        """What another node tells of itself and of others (`tell`); True if any of it is news."""
        news = [self.hear(name, uid, address, source) for name, uid, address in rows]
        return any(news)

    def tell(self) -> dict[str, Any]:
        """All of it, for another node."""
        return {"type": "whereabouts", "known": self._own + self._rows()}

    def has_news(self) -> bool:
        """Whether others should be told; asked when something was heard.

        Nothing is passed on twice: what one node had to forget for want of room is news to it when
        it comes from another, and the two would tell each other for ever.
        """
        news = {tuple(row) for row in self._rows()} - self._passed_on
        if len(self._passed_on) + len(news) > PASSED_ON_MAX:
            return False
        self._passed_on |= news
        return bool(news)

    def _rows(self) -> list[list[str]]:
        return [[*who, address] for who, known in self._heard.items() for address in known]

    def encode(self) -> str:
        """What was heard, for the next process: this node may be the one that moves next."""
        return json.dumps(self._rows())

    def recall(self, encoded: str) -> None:
        """What `encode` gave an earlier process; it wrote the newest first."""
        for name, uid, address in reversed(json.loads(encoded)):
            self.hear(name, uid, address)

    def find(self, name: str, uid: str) -> list[str]:
        """Where this very node was heard of, the newest first."""
        return self._heard.get((name, uid), [])
