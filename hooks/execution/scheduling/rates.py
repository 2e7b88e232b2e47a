"""Cluster-wide and per-key rate limits for a handler's attempts, in integer arithmetic.

**Cluster-wide**: each node gets a share of the rate in proportion to the handler's partitions that
it owns. Unused capacity accumulates up to one period's share. Nodes do not coordinate, so the
guarantee is limited: a node that starts or receives partitions begins with credit for at most one
attempt. After partitions move, at most one attempt per node therefore starts too early.

**Per key**: the limit is exact while the key's partition stays on one node. A key may burst up to
the rate's count, and earns one more start every period / count. This is the generic cell rate
algorithm, in which a key that is not in the table has no recent starts. The count restarts when the
key is evicted from the full table, or gets a new owner that does not inherit it (`key_rates`).
"""

from collections import OrderedDict

from hooks.configuration.terms import Rate


class SharedRate:
    """A token bucket for this node's share of a rate. One start costs `_cost` units."""

    def __init__(self, rate: Rate, partitions: int) -> None:
        self.rate = rate
        self._cost = rate.period_ms * partitions
        self._level = self._cost  # credit for one start, or a low rate would delay the first
        self._owned = 0
        self._owned_min = 0  # the fewest partitions owned since the last refill
        self._at_ms: int | None = None

    def set_owned(self, partitions: int) -> None:
        """Set the number of partitions that this node owns."""
        self._owned = partitions
        self._owned_min = min(self._owned_min, partitions)
        self._level = min(self._level, self._capacity())

    @property
    def interval_ms(self) -> int:
        """The time in which this node earns one start."""
        return self._cost // (self.rate.starts * max(1, self._owned))

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next start is allowed, or None if it is allowed now."""
        self._refill(now_ms)
        if self._level >= self._cost:
            return None
        missing = self._cost - self._level
        return now_ms + _ceil(missing, self.rate.starts * max(1, self._owned))

    def start(self) -> None:
        """Record a start that `due_ms` allowed."""
        self._level -= self._cost

    def _refill(self, now_ms: int) -> None:
        passed_ms = 0 if self._at_ms is None else now_ms - self._at_ms
        filled = self._level + passed_ms * self.rate.starts * self._owned_min
        self._level = min(filled, self._capacity())
        self._owned_min, self._at_ms = self._owned, now_ms

    def _capacity(self) -> int:
        """Return this node's share for one period, or the cost of one start if that is more."""
        return max(self.rate.starts * self._owned * self.rate.period_ms, self._cost)


class KeyRate:
    """A separate rate limit for each key. Stores the time at which each key's debt is cleared."""

    def __init__(self, rate: Rate, keys_max: int) -> None:
        self.rate = rate
        self._clear = RecentKeys(keys_max)  # in ms times `rate.starts`

    def due_ms(self, key: str, now_ms: int) -> int | None:
        """Return when the key may start next, or None if it may start now."""
        starts, period_ms = self.rate
        clear = self._clear.get(key)
        # The allowed debt is a full burst minus the requested start.
        excess = 0 if clear is None else clear - now_ms * starts - period_ms * (starts - 1)
        return now_ms + _ceil(excess, starts) if excess > 0 else None

    def start(self, key: str, now_ms: int) -> None:
        """Record a start that `due_ms` allowed."""
        now = now_ms * self.rate.starts
        clear = self._clear.get(key)
        self._clear.put(key, max(now, now if clear is None else clear) + self.rate.period_ms, now)

    def debt_ms(self, key: str, now_ms: int) -> int:
        """Return the time until the key has its whole burst again."""
        clear = self._clear.get(key)
        return 0 if clear is None else max(0, _ceil(clear, self.rate.starts) - now_ms)

    def inherit(self, key: str, debt_ms: int, now_ms: int) -> None:
        """Count the starts that the key has had on another member."""
        if debt_ms > self.debt_ms(key, now_ms):
            self._clear.put(key, (now_ms + debt_ms) * self.rate.starts, now_ms * self.rate.starts)


class RecentKeys:
    """A bounded map from keys to integers. When full, it evicts the least recently set key."""

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._values: OrderedDict[str, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._values)

    def get(self, key: str) -> int | None:
        return self._values.get(key)

    def put(self, key: str, value: int, outdated: int) -> None:
        """Set a key's value.

        Entries with values up to `outdated` have expired and may be removed.
        """
        values = self._values
        values[key] = value
        values.move_to_end(key)
        for _ in range(2):  # remove expired entries faster than new ones arrive
            oldest = next(iter(values))
            if values[oldest] > outdated:
                break
            del values[oldest]
        if len(values) > self._keys_max:
            values.popitem(last=False)


def _ceil(amount: int, divisor: int) -> int:
    return -(-amount // divisor)
