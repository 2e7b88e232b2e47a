"""Refuse a transaction whose writes may depend on keys that a client has read beside it."""

from collections.abc import Iterable

from tremula.effects import Effect
from tremula.values import hazards


class ClientReads:
    """The keys that an attempt has read with a client, and that its commit does not validate."""

    def __init__(self) -> None:
        self._keys: set[str | None] = set()

    def add(self, key: str | None) -> None:
        """Note a read. None stands for several keys."""
        self._keys.add(key)

    def forget_guarded(self, returned: Iterable[Effect]) -> None:
        """Drop the keys that an effect writes with an expected revision, which fails the commit."""
        for effect in returned:
            match (effect.name, *effect.arguments):
                case ["put", str(key), _, _, int(), *_] | ["delete", str(key), int(), *_]:
                    self._keys.discard(key)

    def check(self) -> None:
        """Report a hazard if any read is left. Call this if the store has writes."""
        if self._keys:
            hazards.report(
                "unvalidated_read",
                "the function reads keys with a client and writes with its store. The commit"
                " does not validate those reads, so they may be stale: use store.get, store.range,"
                " store.count or store.collection",
            )
