"""The limits on the events that one handler holds on one node. This module does no I/O.

- When the handler reaches its limit of events or bytes, all of its partitions stop reading.
- When one partition reaches a limit, only that partition stops reading: it is *parked*. One such
  limit counts the finished events above its *floor*, the revision up to which all are completed.
- A key is *snoozed* while its first event is postponed. The events of such keys have a separate
  limit, so that they do not keep other keys from being read.

Reading resumes at half of a limit.
"""

from collections.abc import Mapping, Sequence

from hooks.execution.events.partition import PartitionWork
from hooks.execution.transactions.conflicts import Transactions
from hooks.limits import SNOOZED_EVENT_BYTES, SNOOZED_EVENTS_MAX, HookLimits


class Buffer:
    """Decides when a handler, or one of its partitions, stops and resumes reading."""

    def __init__(
        self,
        partitions: Mapping[int, PartitionWork],
        transactions: Transactions,
        limits: HookLimits,
        bytes_max: int,
    ) -> None:
        self.limits = limits
        self.events_left = 0  # how many more events the current read of the log may add
        self.bytes_left = 0
        self._partitions = partitions
        self._transactions = transactions
        self._bytes_max = bytes_max
        self._partition_bytes_max = max(1, bytes_max // 4)
        self._snoozed_max = min(SNOOZED_EVENTS_MAX, bytes_max // SNOOZED_EVENT_BYTES)

    def measure(self, reading: Sequence[PartitionWork], batch_max: int) -> bool:
        """Compute `events_left` and `bytes_left`. Return whether there is enough space to read."""
        events_max = self.limits.handler_events_max
        if batch_max > 1:  # the batches of all partitions fill at the same time
            events_max = max(events_max, 2 * len(self._partitions) * batch_max)
        self.events_left = events_max - sum(partition.unfinished for partition in reading)
        snoozed = sum(partition.snoozed for partition in reading)
        if snoozed and self._can_hold_snoozed():
            self.events_left += snoozed
        self.bytes_left = self._bytes_max - sum(partition.bytes for partition in reading)
        # Wait until half of the buffer is free: an event that does not fit must be reread.
        return 2 * self.events_left >= events_max and 2 * self.bytes_left >= self._bytes_max

    def must_park(self, partition: PartitionWork) -> bool:
        """Return whether a partition has reached one of its limits. Hot path."""
        events_max = self.limits.partition_events_max
        return (
            (partition.unfinished >= events_max and self._load_of(partition) >= events_max)
            or (partition.unsettled >= self.limits.completed_ahead_max and self.waits(partition))
            or partition.bytes >= self._partition_bytes_max
        )

    def can_resume(self, partition: PartitionWork) -> bool:
        """Return whether a parked partition is below half of its limits."""
        if not self.waits(partition):
            return True  # the next event may be the one that keeps the floor from advancing
        return (
            self._load_of(partition) < max(1, self.limits.partition_events_max // 2)
            and partition.unsettled < max(1, self.limits.completed_ahead_max // 2)
            and partition.bytes < max(1, self._partition_bytes_max // 2)
        )

    def waits(self, partition: PartitionWork) -> bool:
        """Return whether a partition has an event that is unfinished, or may have to run again."""
        return partition.unfinished > 0 or self._transactions.may_reopen(partition)

    def has_room_for_retry(self) -> bool:
        """Return whether the retry of a failed key fits, even if it gets snoozed (`key_hooks`)."""
        used = sum(each.bytes for each in self._partitions.values() if each.snoozed)
        return not used or (used < self._bytes_max and self._can_hold_snoozed())

    def _can_hold_snoozed(self) -> bool:
        """Return whether snoozed keys are within their own limit, and so count toward no other."""
        return sum(each.snoozed for each in self._partitions.values()) < self._snoozed_max

    def _load_of(self, partition: PartitionWork) -> int:
        """Return the number of events that count toward a partition's limit."""
        is_exempt = partition.snoozed and self._can_hold_snoozed()
        return partition.unfinished - (partition.snoozed if is_exempt else 0)
