"""Take backups into a directory at an interval, and keep the newest.

A node touches only the files that it named for its present cluster: nodes can share a directory,
and a new cluster never deletes the backups of the one that it replaces.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import trio

from cluster.core.config.backup import BackupSection
from cluster.core.node.node import Node
from cluster.core.server.reads import catch_up
from cluster.core.system.private_files import make_private_directory
from cluster.features.backup.archive import ArchiveWriter, Manifest, read_passphrase
from cluster.features.backup.atomic_file import PARTIAL_SUFFIX, AtomicFile
from cluster.features.backup.capture import Capture
from cluster.features.backup.records import NEWEST, SCHEDULED, BackupRecords
from pubsub import history
from tremula.errors import TremulaError

POLL_INTERVAL_S: Final = 1.0
BACKOFF_S_MAX: Final = 900.0  # each failed attempt may have copied the whole state
_TIME_PATTERN: Final = "????????T??????Z"


@dataclass(eq=False, repr=False)
class BackupSchedule:
    """The scheduled backups of one node. `problem` says why the last attempt failed."""

    node: Node
    settings: BackupSection
    records: BackupRecords
    running: set[Capture]
    problem: str | None = None
    _newest_name: str = ""  # of the last file written since the node started

    async def run(self) -> None:
        """Run until cancelled."""
        node, interval_ms = self.node, self.settings.interval_ms
        backoff_s = 1.0
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            last_ms, now_ms = self.records.time_ms(SCHEDULED), node.wall_ms()
            if last_ms is not None and last_ms <= now_ms < last_ms + interval_ms:
                continue
            if node.readiness_problem() or history.is_paused(node.machine.connection):
                continue
            try:
                path, manifest = await self._take(now_ms)
                self._newest_name = path.name
                self.records.add(manifest, (NEWEST, SCHEDULED), file=str(path))
                await node.blocking(self._delete_old, path)
                self.problem, backoff_s = None, 1.0
            except (TremulaError, OSError, ValueError) as error:
                self.problem = str(error)
                self.records.add_failure(error)
                await trio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, interval_ms / 1000, BACKOFF_S_MAX)

    async def is_file_missing(self) -> bool:
        """Check whether a backup was taken, and the directory has none that is as new."""
        if self.records.time_ms(SCHEDULED) is None:
            return False
        newest = self._newest_name
        try:
            return all(path.name < newest for path in await self.node.blocking(self._own_files))
        except OSError:
            return True

    def _own_files(self) -> list[Path]:
        return list(self.settings.directory.glob(f"{self._prefix}{_TIME_PATTERN}.backup"))

    async def _take(self, now_ms: int) -> tuple[Path, Manifest]:
        node = self.node
        created = datetime.fromtimestamp(now_ms / 1000, UTC)
        path = self.settings.directory / f"{self._prefix}{created:%Y%m%dT%H%M%SZ}.backup"
        await catch_up(node)
        capture = Capture(node, self.running)
        passphrase, file = await node.blocking(self._prepare, path)
        writer: ArchiveWriter | None = None

        async def store(manifest: Manifest, chunk: bytes, is_last: bool) -> None:
            nonlocal writer
            writer = writer or await node.blocking(ArchiveWriter, file.write, manifest, passphrase)
            await node.blocking(writer.write, chunk)

        try:
            await capture.run(store)
            assert writer is not None, "a backup has at least one chunk"
            await node.blocking(writer.finish)
            await node.blocking(file.commit)
        finally:
            with trio.CancelScope(shield=True):
                await node.blocking(file.close)
        return path, writer.manifest

    @property
    def _prefix(self) -> str:
        node = self.node
        return f"{node.config.cluster.name}-{str(node.cluster_id)[:8]}-{node.name}-"

    def _prepare(self, path: Path) -> tuple[bytes | None, AtomicFile]:
        source = self.settings.passphrase_file
        try:
            passphrase = None if source is None else read_passphrase(source)
        except ValueError as error:
            raise ValueError(f"{source}: {error}") from None
        make_private_directory(path.parent)
        for partial in path.parent.glob(f".{self._prefix}{_TIME_PATTERN}.*{PARTIAL_SUFFIX}"):
            partial.unlink()
        return passphrase, AtomicFile(path)

    def _delete_old(self, new: Path) -> None:
        """Delete all but the newest `keep` backups, counting back from `new`.

        Files with later times, from before the clock was set back, are neither counted nor deleted.
        """
        older = sorted((path for path in self._own_files() if path < new), reverse=True)
        for path in older[self.settings.keep - 1 :]:
            path.unlink(missing_ok=True)
