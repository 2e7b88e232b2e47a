"""What an attempt must know about the uncommitted effects of earlier events (docs/adr/0081)."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from tremula.effects import Effect
from tremula.values.read_sets import apply_writes


class Earlier(NamedTuple):
    """The state that the earlier events of an attempt's key have left."""

    follows: int = 0  # the newest of them whose effects may be uncommitted, or 0
    values: Mapping[str, bytes | None] | None = None
    """Current values, with those of all keys that they have written. None: those are unknown."""
    expiring: Collection[str] = ()  # those of their keys that have a TTL or a lease


NOTHING_EARLIER: Final = Earlier()


class LocalValues(dict[str, bytes | None]):
    """`Earlier.values` in a node's own process, where any key can be read without a request."""

    def expires(self, key: str) -> bool:
        """Return whether a committed key has a TTL or a lease."""
        return False

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> Any:
        """Return the committed rows of a range, and whether more follow."""
        raise NotImplementedError


class SeriesState:
    """Carries the effects of the attempts of a series to those that follow them."""

    def __init__(self, first: Earlier) -> None:
        self._values = None if first.values is None else dict(first.values)
        self._expiring = set(first.expiring)  # the stores add the keys that they fetch
        self.current = first._replace(expiring=self._expiring)
        self._without_effects: dict[int, int] = {}  # for such an event, the one that it follows

    def advance(self, revision: int, effects: tuple[Effect, ...], follows: int) -> None:
        """Record the current event's success. The next event `follows` one of its key. Hot path."""
        if not effects:
            self._without_effects[revision] = self.current.follows
        elif self._values is not None and not apply_writes(self._values, self._expiring, effects):
            self._values = None
        follows = self._without_effects.get(follows, follows)
        self.current = Earlier(follows, self._values, self._expiring)
