"""Check the guarantees that clients rely on under any faults, and raise Violation if one fails.

The clients of a core-level run write unique values to keys, and report each operation here. A key's
*version* is the log index that wrote it. An operation's `floor` is the newest version that any
client had seen when it began, and its result must not be older than that.
"""

import msgpack

from cluster.core.raft.log import LogEntry
from simulation.violation import Violation


class Checker:
    """Compares the applied log with the responses that clients received."""

    def __init__(self) -> None:
        self.log: dict[int, tuple[int, bytes]] = {}
        self.acknowledged = 0
        self.reads = 0
        self._index_by_value: dict[str, int] = {}  # value -> its log index
        self._refused: dict[str, str] = {}  # value -> the definite error that its writer got
        self._newest_write: dict[str, int] = {}  # key -> newest index returned to any client

    def on_applied(self, entry: LogEntry) -> None:
        """Check that no value is applied twice, or after its writer got a definite error.

        `Invariants.check_apply` checks that all nodes apply the same entries.
        """
        if entry.index not in self.log:
            self.log[entry.index] = (entry.term, entry.command)
            for value in _values(entry.command):
                self._record_index(value, entry.index)

    def _record_index(self, value: str, index: int) -> None:
        if self._index_by_value.setdefault(value, index) != index:
            raise Violation(f"{value} is at {self._index_by_value[value]} and at {index}")
        if value in self._refused:
            raise Violation(f"{value} is at {index}: its writer got {self._refused[value]}")

    def on_begin(self, key: str) -> int:
        """Return the oldest version that an operation starting now may see (real-time order)."""
        return self._newest_write.get(key, 0)

    def on_write(self, key: str, value: str, floor: int, index: int) -> None:
        """Check an acknowledged write.

        It must be in the log at the reported index, after everything that was known when it began.
        """
        if index <= floor:
            raise Violation(f"{value} was placed at {index}, {floor} was known before it began")
        if self._index_by_value.get(value) != index:
            raise Violation(f"{value} was acknowledged at {index} and is missing")
        self.acknowledged += 1
        self._newest_write[key] = max(self._newest_write.get(key, 0), index)

    def on_refused(self, value: str, error: str) -> None:
        """Record a definite error: the write did not happen and never will."""
        self._refused[value] = error
        if value in self._index_by_value:
            raise Violation(f"{value} is at {self._index_by_value[value]}: its writer got {error}")

    def on_read(self, key: str, floor: int, index: int) -> None:
        """Check that a linearizable read is not older than what was known when it began.

        The version that it returned becomes the lower bound for later operations.
        """
        self.reads += 1
        if index < floor:
            raise Violation(f"a read of {key} returned version {index}, {floor} was known before")
        self._newest_write[key] = max(self._newest_write.get(key, 0), index)


def _values(command: bytes) -> list[str]:
    """Return the values that a log entry writes.

    Only a regular entry, whose first byte is 0, writes any. Item 3 of its body lists the packed
    operations, and item 3 of each operation is `[key, value]`.
    """
    if command[0] != 0:
        return []
    return [msgpack.unpackb(payload)[3][1] for payload in msgpack.unpackb(command[1:])[3]]
