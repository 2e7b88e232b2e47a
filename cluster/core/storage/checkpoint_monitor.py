"""Report a program whose open query blocks the checkpoints of a database.

SQLite cannot move pages out of the write-ahead file while a reader needs their older versions, so
that file grows. It does not say who reads. The node therefore tracks its own readers, such as that
of a backup. It counts only the time in which the checkpoints made no progress, and none of those
was open throughout.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final
from weakref import WeakSet

import trio

from cluster.core.machine.verified_wal import VerifyingConnection
from cluster.core.system.findings import Finding, format_seconds
from cluster.core.system.logs import NodeLog
from tremula.values.units import format_size

BLOCKED_S_MIN: Final = 10.0
"""A node reports a program that has blocked the checkpoints of a database for this long."""
RETRY_S_MIN: Final = 1.0
RETRY_BYTES_PER_S: Final = 50 << 20
"""Each attempt verifies all blocked pages again, so attempts get rarer as those grow."""


class CheckpointMonitor:
    """The outcome of the recent checkpoints of one database."""

    def __init__(self, path: Path, log: NodeLog | None = None) -> None:
        self.path = path
        self.log = log
        self.blocked_attempts = 0  # since the last complete checkpoint, by any reader
        self.blocked_s = 0.0  # since then, by other programs
        self.retry_at = -inf
        self._attempted_at = 0.0
        self._moved_bytes = 0  # by the last attempt
        self._own_readers: WeakSet[VerifyingConnection] = WeakSet()
        self._earlier_readers: WeakSet[VerifyingConnection] = WeakSet()  # at the last attempt
        self._has_lasting_reader = False
        self._lock = threading.Lock()

    def add_reader(self, reader: VerifyingConnection) -> None:
        """Track one of the node's own readers. Safe to call from any thread."""
        with self._lock:
            self._own_readers.add(reader)

    def begin_attempt(self) -> None:
        """Note whether one of the node's readers has stayed open since the last attempt."""
        with self._lock:
            self._has_lasting_reader = not all(each.is_closed for each in self._earlier_readers)
            self._own_readers = WeakSet(each for each in self._own_readers if not each.is_closed)

    def end_attempt(self, total_bytes: int, moved_bytes: int) -> None:
        """Record the size of the write-ahead file, and how far a checkpoint has moved it."""
        blocked_bytes = total_bytes - moved_bytes
        now, was_reported = trio.current_time(), self._is_reported
        if not blocked_bytes:
            self.blocked_s = 0.0
        elif self.blocked_attempts and moved_bytes == self._moved_bytes:
            self.blocked_s += 0 if self._has_lasting_reader else now - self._attempted_at
        self._moved_bytes = moved_bytes
        with self._lock:
            self._earlier_readers = WeakSet(self._own_readers)
        self.blocked_attempts = self.blocked_attempts + 1 if blocked_bytes else 0
        self._attempted_at = now
        delay_s = max(RETRY_S_MIN, blocked_bytes / RETRY_BYTES_PER_S)
        self.retry_at = now + delay_s if blocked_bytes else -inf
        if self.log is None or self._is_reported == was_reported:
            return
        if was_reported:
            self.log.info("checkpoints are no longer blocked", file=self.path)
        else:
            self.log.warning(
                "another program blocks checkpoints, so the write-ahead file grows: end its query",
                file=self.path,
            )

    def findings(self) -> Iterator[Finding]:
        """Yield the warning for `cluster doctor`."""
        if self._is_reported:
            name, duration = self.path.name, format_seconds(self.blocked_s)
            text = f"another program has blocked the checkpoints of {name} for {duration}"
            with suppress(OSError):  # the file is being replaced
                size = os.stat(f"{self.path}-wal").st_size
                text += f", so {name}-wal has grown to {format_size(size)}"
            remedy = f"End its query or transaction. `fuser -v {self.path}` lists the programs."
            yield Finding("disk", "warning", text, remedy)

    @property
    def _is_reported(self) -> bool:
        return self.blocked_s >= BLOCKED_S_MIN
