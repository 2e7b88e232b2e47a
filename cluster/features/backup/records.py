"""A node's record of its backups. The times are stored in `raft.db`, and are not replicated."""

from collections.abc import Callable
from typing import Final

from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.system.logs import NodeLog
from cluster.features.backup.archive import Manifest

NEWEST: Final = "backup_ms"
SCHEDULED: Final = "scheduled_backup_ms"  # the files cannot tell: they may have been moved away


class BackupRecords:
    """The outcomes of a node's backups. `wake` makes the engine commit a note."""

    def __init__(self, raft_log: SqliteLog, wake: Callable[[], None], log: NodeLog) -> None:
        self.failures = 0
        self._raft_log = raft_log
        self._wake = wake
        self._log = log

    def time_ms(self, note: str) -> int | None:
        """Return when the backup of a note began."""
        value = self._raft_log.get_meta(note)
        return value if isinstance(value, int) else None

    def add(self, manifest: Manifest, notes: tuple[str, ...] = (NEWEST,), **details: str) -> None:
        """Record that a backup is completely stored."""
        for note in notes:
            self._raft_log.set_meta(note, manifest.created_ms)
        self._wake()
        self._log.info("backup stored", revision=manifest.revision, **details)

    def add_failure(self, error: Exception) -> None:
        self.failures += 1
        self._log.warning("backup failed", reason=str(error))
