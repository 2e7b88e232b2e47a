"""The leader's replication progress for one follower.

Entries are sent in batches, without waiting for the earlier ones to be acknowledged, within a
window of bytes in flight. A *flight* is the run of messages since the last rewind or reconnect; it
is rewound at most once, and a success never lowers `next`. Peer sessions are FIFO and break instead
of losing messages, so a flight ends with its session.
"""

from collections import deque

WINDOW_BYTES = 4 << 20
"""The limit on unacknowledged bytes per follower."""
BATCH_BYTES = 1 << 20
"""The limit on one append_entries, unless a single entry is larger."""
BATCH_ENTRIES = 1024


class ReplicationProgress:
    """Replication to one peer, voter or learner, within one leadership."""

    __slots__ = (
        "_sizes",
        "active_at",
        "awaited",
        "clock_read_at",
        "connected",
        "flight",
        "fsync_s",
        "heard_at",
        "in_flight_bytes",
        "is_deferred",
        "is_idle",
        "match",
        "next",
        "probing",
        "round",
        "sent_commit",
        "sent_probe",
        "snapshot_from",
        "snapshot_percent",
        "snapshotting",
        "stall_s",
    )

    def __init__(self, next_index: int, connected: bool) -> None:
        self.match = 0
        self.next = next_index
        self.flight = 0
        self.round = 0
        self.heard_at = float("-inf")  # never in this term
        self.active_at = float("-inf")  # for check-quorum: `heard_at`, plus stalls and slow fsyncs
        self.clock_read_at = float("-inf")
        self.fsync_s = 0.0  # its usual one
        self.stall_s = 0.0  # its longest recent one
        self.connected = connected
        self.is_deferred = False  # its new entries wait, because the majority does not need it
        self.is_idle = False  # it has reported that nothing waits for its state
        self.snapshotting = False
        self.snapshot_from = 0  # the snapshot being sent has at least this index
        self.snapshot_percent: int | None = None  # how much of it was sent, once it exists
        # Until the first success the logs may differ, so send one message at a time.
        self.probing = True
        self.sent_probe = False
        self.in_flight_bytes = 0
        self.sent_commit = 0
        self.awaited = 0  # the newest entry that the peer's own clients wait for
        self._sizes: deque[tuple[int, int]] = deque()

    def can_send(self, last_index: int) -> bool:
        """Return whether an append_entries with entries (or a probe) is due."""
        if not self.connected or self.snapshotting or self.is_deferred:
            return False
        if self.probing:
            return not self.sent_probe
        return self.next <= last_index and self.in_flight_bytes < WINDOW_BYTES

    @property
    def needed_index(self) -> int:
        """The index after which the log must be kept, so that the peer needs no further
        snapshot."""
        return self.snapshot_from if self.snapshotting else self.match

    def sent(self, last_index: int, size: int) -> None:
        self.next = last_index + 1
        self.in_flight_bytes += size
        self._sizes.append((last_index, size))

    def acknowledged(self, match: int) -> None:
        """Record that the follower has persisted our entries up to `match`."""
        self.probing = False
        if match > self.match:
            self.match = match
        if match >= self.next:
            self.next = match + 1
        while self._sizes and self._sizes[0][0] <= match:
            self.in_flight_bytes -= self._sizes.popleft()[1]

    def restart(self, next_index: int) -> None:
        """Start a new flight at `next_index`, after a conflict or a reconnect."""
        self.flight += 1
        self.snapshot_percent = None
        self.sent_commit = 0
        self.next = max(next_index, self.match + 1)
        self.probing = True
        self.sent_probe = False
        self._sizes.clear()
        self.in_flight_bytes = 0
