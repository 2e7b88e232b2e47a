"""The effects that a handler has returned on this node, and that are not committed yet.

The next event of a key starts before the effects of the previous one are committed, but must see
them. If event 1 returns `put("total", 5)`, event 2 must read 5. So this module keeps:

- A *chain* for each event key: its finished events, in order. They are *tentative* from the first
  one that has a *read set* (the keys and ranges that it read), because a conflict repeats them.
- The values that those events write. `changed_key` compares an attempt's reads with them, which
  finds a conflict before the cluster does.
- The last reads for each event key. `earlier` sends those values with the next attempt, which will
  probably read the same keys.

A read is `[key, expected]`, where `expected` is the fingerprint of a value, a `Range`, or an
integer revision (`conditional_writes.py`). This module does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from hooks.execution.events.partition import Item, PartitionWork
from hooks.ports import Keys, has_expiry
from tremula.effects import Effect
from tremula.runtime.api.earlier import NOTHING_EARLIER, Earlier
from tremula.values import expiries, read_sets
from tremula.values.read_sets import Range, Read

_REMEMBERED_KEYS_MAX: Final = 8_192  # event keys whose last reads are remembered
_PREDICTED_MAX: Final = 16  # reads that are remembered for each event key
_COMPARED_RANGES_MAX: Final = 16  # ranges per attempt; the commit finds the other conflicts
_PREDICTED_LENGTH_MAX: Final = 256  # the longest key that is remembered; a worker may send any
_VALUES_BYTES_MAX: Final = 128 * 1024  # sent with one attempt or series

_Bounds = tuple[str, str | None]  # the start and end of a range, or a key and None


class Chain:
    """The uncommitted events of one key, from the first that has effects."""

    __slots__ = ("newest", "tentative", "written")

    def __init__(self) -> None:
        self.newest = 0  # the last event with effects
        self.tentative: list[Item] = []  # from the first that may conflict
        self.written: set[str] | None = set()  # the keys written; None if their values are unknown


class Uncommitted:
    """The chains of one handler, and the values that they write."""

    def __init__(self, keys: Keys, *, by_partition: bool) -> None:
        self.by_partition = by_partition  # a batch has several keys, so they share one chain
        self.chains: dict[tuple[PartitionWork, str], Chain] = {}
        self.has_values = False  # they are tracked only for a handler that uses the store
        self._keys = keys
        self._values: dict[str, bytes | None] = {}
        self._expiring: set[str] = set()  # those of `_values` with a TTL or a lease
        self._last_reads: dict[str, list[_Bounds]] = {}  # by event key, the most recent last

    def chain_of(self, item: Item) -> Chain | None:
        return self.chains.get((item.partition, "" if self.by_partition else item.key))

    def add(self, item: Item) -> Chain | None:
        """Add a finished event, and return its chain. Hot path."""
        chain = self.chain_of(item)
        if item.effects:
            if chain is None:
                chain = self.chains[item.partition, "" if self.by_partition else item.key] = Chain()
            chain.newest = item.revision
            if self.has_values:
                self._add_writes(chain, item.effects)
        if (
            chain is not None
            and (item.delivery or item.kept)  # else it did not run, or depends on no transaction
            and (chain.tentative or read_set(item.effects) is not None)
        ):
            chain.tentative.append(item)
        return chain

    def rebuild(self, finished: Iterable[Item]) -> None:
        self.chains.clear()
        self._values.clear()
        self._expiring.clear()
        for item in finished:
            self.add(item)

    def _add_writes(self, chain: Chain, effects: Sequence[Effect]) -> None:
        writes = [(each.name, each.arguments) for each in effects if each.name in read_sets.WRITES]
        written = read_sets.written_keys(writes)
        for name, arguments in writes:
            if expiries.is_kept(name, arguments):  # its result depends on the stored key
                keys = read_sets.written_keys([(name, arguments)]) or ()
                self._expiring.update(self._load(self._values, keys))
        if not read_sets.apply_writes(self._values, self._expiring, writes):
            chain.written = None
            for key in written or ():
                self._values.pop(key, None)
                self._expiring.discard(key)
        elif chain.written is not None:
            chain.written.update(written or ())

    def changed_key(self, reads: Iterable[Read]) -> str | None:
        """Return a key whose uncommitted value differs from the one that was read. Hot path."""
        ranges = []
        for key, expected in reads:
            if read_sets.is_range(expected):
                ranges.append((key, Range(*expected)))
                continue
            is_compared = key in self._values and type(expected) is not int
            if is_compared and read_sets.fingerprint(self._values[key]) != expected:
                return str(key)
        for start, found in ranges[:_COMPARED_RANGES_MAX]:
            written = self._written_within(start, found.end)
            if written and self._range_differs(start, found, written):
                return next(reversed(written))
        return None

    def stale_key(self, reads: Iterable[Read]) -> str | None:
        """Return a key, or the start of a range, that was not read as it is committed now."""
        for key, expected in reads:
            if read_sets.is_range(expected):
                if self._range_differs(key, Range(*expected), {}):
                    return str(key)
            elif type(expected) is not int and self._keys.may_read_key(key):
                stored = self._keys.read_key(key)
                if read_sets.fingerprint(None if stored is None else stored.value) != expected:
                    return str(key)
        return None

    def _written_within(self, start: str, end: str) -> dict[str, bytes | None]:
        values = self._values.items()
        return {key: value for key, value in values if read_sets.is_within(key, start, end)}

    def _range_differs(self, start: str, found: Range, written: Mapping[str, bytes | None]) -> bool:
        """Compare a range with the applied state plus `written`. False if that is not possible."""
        keys_only = found.size_bytes is None
        limit = found.key_count + len(written) + 1
        page = self._keys.read_range(start, found.end, limit, keys_only)
        if page is None:
            return False
        rows, more = page
        if more and len(rows) < limit:  # it does not fit into a page
            return False
        stored = {row[0]: row[1] or b"" for row in rows}
        current = read_sets.overlaid(stored, written, start, found.end)
        return Range.of(found.end, current, keys_only=keys_only) != found

    def remember_reads(self, item: Item, reads: Sequence[Read]) -> None:
        """The next event of the same key will probably read the same keys. Hot path."""
        self._last_reads.pop(item.key, None)
        self._last_reads[item.key] = [
            (start, end)
            for start, end in map(read_sets.bounds, reads[:_PREDICTED_MAX])
            if len(start) + len(end or "") <= _PREDICTED_LENGTH_MAX
        ]
        if len(self._last_reads) > _REMEMBERED_KEYS_MAX:
            del self._last_reads[next(iter(self._last_reads))]

    def follows(self, item: Item) -> int:
        """Return the newest revision in an event's chain that has effects, or 0. Hot path."""
        chain = self.chain_of(item) if self.chains else None
        return 0 if chain is None else chain.newest

    def earlier(self, items: Sequence[Item]) -> Earlier:
        """Return the uncommitted and predicted values to send with these events. Hot path."""
        follows = self.follows(items[0])
        if not self.has_values or items[0].defers:
            return Earlier(follows) if follows else NOTHING_EARLIER
        last_reads = set(next(reversed(self._last_reads.values()), ()))  # all keys may share these
        written: set[str] = set()
        for item in {each.key: each for each in items}.values():
            last_reads.update(self._last_reads.get(item.key, ()))
            if (chain := self.chain_of(item)) is not None:
                if chain.written is None:
                    return Earlier(follows)
                written |= chain.written
        predicted: set[str] = set()
        for start, end in last_reads:
            if end is None:
                predicted.add(start)
            else:
                predicted.update(self._written_within(start, end))
        values: dict[str, bytes | None] = {}
        keys = [*sorted(written), *sorted(predicted - written)]
        expiring = self._load(values, keys, _VALUES_BYTES_MAX)
        return Earlier(follows, values, expiring) if values.keys() >= written else Earlier(follows)

    def _load(
        self, values: read_sets.Values, keys: Iterable[str], bytes_max: float = float("inf")
    ) -> list[str]:
        """Add the current values of keys, as far as they fit and the handler may read them.

        Return those of the keys that have a TTL or a lease.
        """
        expiring = []
        for key in keys:
            if not self._keys.may_read_key(key):
                continue
            if key in self._values:
                value = self._values[key]
                expires = key in self._expiring
            else:
                stored = self._keys.read_key(key)
                value = None if stored is None else stored.value
                expires = stored is not None and has_expiry(stored)
            bytes_max -= len(key) + len(value or b"")
            if bytes_max < 0:
                break
            values[key] = value
            if expires:
                expiring.append(key)
        return expiring


def read_set(effects: Sequence[Effect]) -> Sequence[Read] | None:
    """Return what effects depend on, or None if they cannot conflict. Hot path."""
    if effects and effects[0].name == read_sets.CHECK:
        return effects[0].arguments[0]  # type: ignore[return-value]  # `Transactions` checked it
    return None
