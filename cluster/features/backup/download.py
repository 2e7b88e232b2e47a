"""Pass a backup to a client, chunk by chunk.

A download belongs to its connection, and ends with it. The client requests one chunk after another,
and the node works a few chunks ahead.
"""

from dataclasses import asdict
from typing import Any, Final

import trio

from cluster.core.node.node import Node
from cluster.core.server.caller import Caller
from cluster.features.backup.archive import Manifest
from cluster.features.backup.capture import WATCH_INTERVAL_S, Capture
from cluster.features.backup.records import BackupRecords
from tremula.errors import Malformed, TremulaError

CHUNKS_AHEAD: Final = 4
READ_WAIT_S: Final = 0.25


class Download:
    """A backup that one client is reading."""

    def __init__(self, node: Node, caller: Caller, capture: Capture) -> None:
        self.caller = caller
        self.is_dropped = False
        self.manifest: Manifest | None = None
        self.is_complete = False  # the client has requested the last chunk
        self._node = node
        self._capture = capture
        self._chunks: dict[int, tuple[bytes, bool]] = {}  # by number
        self._made = self._wanted = 0
        self._changed = trio.Event()
        self._read_at = trio.current_time()
        self._error: TremulaError | None = None

    async def run(self, records: BackupRecords) -> None:
        """Take the backup, and keep its outcome until the client has finished or left."""
        try:
            await self._capture.run(self._add_chunk, self._is_wanted)
        except TremulaError as error:
            self._error = error
            records.add_failure(error)
        while self._is_wanted():  # noqa: ASYNC110
            await trio.sleep(WATCH_INTERVAL_S)

    async def read(self, number: int) -> dict[str, Any]:
        """Return a chunk, or only the progress if it is not ready. A retry gets the same chunk."""
        if number == self._wanted + 1 and self._wanted in self._chunks:
            del self._chunks[self._wanted]
            self._wanted = number
            self._notify()
        if number != self._wanted:
            raise Malformed(f"chunks are read in order: expected {self._wanted}, got {number}")
        self._read_at = trio.current_time()
        with trio.move_on_after(READ_WAIT_S):
            while number not in self._chunks:
                await self._changed.wait()
        if self._error is not None:
            raise self._error
        data, is_last = self._chunks.get(number, (None, False))
        self.is_complete |= is_last
        return {
            "done_bytes": self._capture.done_bytes,
            "total_bytes": self._capture.total_bytes,
            "manifest": self.manifest and asdict(self.manifest),
            "data": data,
            "is_last": is_last,
        }

    async def _add_chunk(self, manifest: Manifest, data: bytes, is_last: bool) -> None:
        self.manifest = manifest
        self._chunks[self._made] = data, is_last
        self._made += 1
        self._notify()
        while len(self._chunks) > CHUNKS_AHEAD:
            await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _is_wanted(self) -> bool:
        idle_s = trio.current_time() - self._read_at
        self.is_dropped |= idle_s > self._node.config.limits.client.backup_idle_s
        return not (self.is_dropped or self.caller.session.closed)
