"""The etcd watches of a node: which of them a write wakes, and what each gets next.

A watch is a position in the key history. Nothing is buffered for it: while it lags, it reads the
history in steps, and once it has caught up it is idle until one of its keys changes.

After entries were applied, `Watches.scan` looks up the changed keys in an index of the watched
ranges, and wakes the watches that it finds. watch_stream.py then calls `Watch.read` for each. The
history's `head` is its newest revision, and it is complete from `intact_from` on.
"""

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from typing import Final

from cluster.core.machine.key_history import history
from cluster.core.machine.machine import Machine
from cluster.core.system.findings import Finding
from cluster.features.etcd.range_index import Range, RangeIndex
from tremula.errors import Compacted, HistoryChanged, LimitExceeded, Rejected
from tremula.events.ancestry import lost_with
from tremula.limits.keys import KEY_BYTES_MAX

ETCD_WATCHES_MAX: Final = 24_576
"""Watches plus their streams on one connection: one of each for every connection that the etcd port
accepts from an address. Closing the connection removes them all in one step."""
ETCD_NODE_WATCHES_MAX: Final = 48_000
CHECKED_KEYS_MAX: Final = 10_000
"""How many changes of one step are checked against idle watches. Above that, all are woken."""
_NO_END: Final = b"\xff" * (KEY_BYTES_MAX + 2)


@dataclass(eq=False, slots=True)
class Watch(ABC):
    """A range in etcd's notation, with options and a position."""

    key: bytes
    range_end: bytes
    position: int  # the next revision to read; it is not updated while the watch is idle
    options: frozenset[str]

    def __post_init__(self) -> None:
        # No key is this long, so the rest of a bound changes nothing.
        self.key, self.range_end = (
            self.key[: KEY_BYTES_MAX + 1],
            self.range_end[: KEY_BYTES_MAX + 1],
        )

    @property
    def keys(self) -> Range:
        """The first watched key, and the first key after the range.

        In etcd's notation, an empty end means one key, and a single NUL means no upper bound.
        """
        after = self.key + b"\0"
        return self.key, _NO_END if self.range_end == b"\0" else max(self.range_end, after)

    @abstractmethod
    def wake(self, first: int) -> None:
        """Schedule the watch. If it was idle, no change before `first` concerns it."""

    def read(self, machine: Machine, rows_max: int, bytes_max: int) -> list[history.HistoryChange]:
        """Advance by one bounded step of whole operations. Raises Compacted."""
        if lost := lost_with(machine.cluster_id, self.position):
            raise HistoryChanged(lost.next_revision, lost.last_revision)
        bounds = bounds_of(machine)
        if self.position < bounds.intact_from:
            raise Compacted(bounds.floor)
        if self.position > bounds.head:
            return []
        connection, options = machine.connection, self.options
        changes, following = history.read(
            connection, self.position, self.key, self.range_end, rows_max, bytes_max,
            "prev_kv" in options,
        )  # fmt: skip
        self.position = min(following, bounds.head + 1)
        return [each for each in changes if ("no_put" if each.kv else "no_delete") not in options]


def bounds_of(machine: Machine) -> history.Bounds:
    if machine.history_bounds is None:
        raise Rejected.of(history.OFF)
    return machine.history_bounds


class Watches:
    """All watches of a node."""

    def __init__(self) -> None:
        self.head = 0  # no change up to here concerns an idle watch
        self.index: RangeIndex[Watch] = RangeIndex()
        self.held: Counter[Hashable] = Counter()  # watches and their streams, by connection
        # The rest of a large operation, by connection: the id of its stream, and its messages.
        self.unsent: dict[Hashable, tuple[int, deque[object]]] = {}
        self._total = 0

    def hold(self, connection: Hashable) -> None:
        """Count a watch or a stream of watches. Raises LimitExceeded."""
        if self.held[connection] >= ETCD_WATCHES_MAX:
            raise LimitExceeded("etcd_watches_max", ETCD_WATCHES_MAX + 1, ETCD_WATCHES_MAX)
        if self._total >= ETCD_NODE_WATCHES_MAX:
            raise LimitExceeded("etcd_node_watches_max", self._total + 1, ETCD_NODE_WATCHES_MAX)
        self.held[connection] += 1
        self._total += 1

    def findings(self) -> Iterator[Finding]:
        """Report the limits at which new watches are refused."""
        for holder, count, maximum in (
            ("this node", self._total, ETCD_NODE_WATCHES_MAX),
            ("a connection", max(self.held.values(), default=0), ETCD_WATCHES_MAX),
        ):
            if count >= maximum:
                text = f"new etcd watches are refused: {holder} has the maximum of {maximum}"
                remedy = "Cancel unused watches, or spread the clients over more nodes."
                yield Finding("connections", "warning", text, remedy)

    def release(self, connection: Hashable) -> None:
        self._total -= 1
        self.held[connection] -= 1
        if not self.held[connection]:
            del self.held[connection]

    def scan(self, machine: Machine) -> bool:
        """Wake the watches that new changes may concern, and return whether any do. Hot path."""
        bounds, first = machine.history_bounds, self.head + 1
        head = 0 if bounds is None else bounds.head
        if head == self.head:
            return False
        self.head = head
        if not self.index:
            return False
        keys = []
        if bounds is not None and bounds.intact_from <= first:
            keys = history.changed_keys(machine.connection, first, CHECKED_KEYS_MAX)
        is_complete = 0 < len(keys) < CHECKED_KEYS_MAX
        woken = self.index.find(keys) if is_complete else self.index.all()
        for watch in woken:
            watch.wake(first)
        return bool(woken)
