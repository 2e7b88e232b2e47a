"""Take one backup on a running node: copy the state, and then compress the copy in chunks.

Only the copy reads `state.db`, so a slow destination does not hold back checkpoints. The copy is
the snapshot that a new member would receive, and has no name in the data directory once it exists.

A client's download or the node's schedule calls `Capture.run` with a *sink*, which receives the
chunks. The `Throttle` pauses between steps to spare a busy node. A second task stops the backup if
it is no longer wanted, or if disk space runs short.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState
from cluster.core.node.node import Node
from cluster.core.raft.log import StorageFailed
from cluster.core.storage.snapshot_files import Snapshot
from cluster.core.storage.storage import Disputed
from cluster.core.storage.throttle import Stopped, Throttle
from cluster.features.backup.archive import CHUNK_BYTES, Manifest, new_compressor
from tremula.errors import Overloaded, Rejected
from tremula.values.units import format_size
from tremula.version import VERSION

WATCH_INTERVAL_S: Final = 0.1

Sink = Callable[[Manifest, bytes, bool], Awaitable[None]]
"""Receives the manifest with each compressed chunk, and whether that is the last."""


class Capture:
    """One backup. `running` has the node's running backups."""

    def __init__(self, node: Node, running: set[Capture]) -> None:
        """Raises Rejected if the disk has no space for the copy."""
        assert node.storage is not None, "backups are taken while the node serves"
        self._node, self._storage, self._running = node, node.storage, running
        self._throttle = Throttle(lambda: node.machine.applied_index, running.__len__)
        self._compressor = new_compressor()
        self._copied = self._compressed = 0
        self._is_disk_short = False
        self.total_bytes = state.copy_bytes(node.machine.connection)
        if not node.disk_space.has_space_for(self.total_bytes):
            raise self._no_space()

    @property
    def done_bytes(self) -> int:
        """The progress toward `total_bytes`. Copying and compressing each count for half."""
        return min((self._copied + self._compressed) // 2, self.total_bytes)

    async def run(self, sink: Sink, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Pass the whole backup to `sink`. Raises Rejected."""
        problem: str | None = "the client went away"
        self._running.add(self)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch, is_wanted, nursery.cancel_scope)
            try:
                await self._run(sink)
                problem = None
            except (StorageFailed, CorruptState, Disputed, Overloaded, OSError) as error:
                problem = f"node {self._node.name}: {error}"
            except Stopped:
                pass
            except Exception as error:  # a backup must never stop its node
                self._node.report_fault("a backup", error)
                problem = f"node {self._node.name} had an internal error: see its log"
            finally:
                self._running.remove(self)
                nursery.cancel_scope.cancel()
        if problem is not None:
            raise self._no_space() if self._is_disk_short else Rejected("backup_failed", problem)

    async def _watch(self, is_wanted: Callable[[], bool], scope: trio.CancelScope) -> None:
        """Stop the backup as soon as no caller waits for it, or the node needs its disk space."""
        try:
            while is_wanted() and not self._is_disk_short:
                await trio.sleep(WATCH_INTERVAL_S)
                self._is_disk_short = not self._node.disk_space.has_space_for(0)
            scope.cancel()
        finally:
            self._throttle.stop()

    async def _run(self, sink: Sink) -> None:
        node, path = self._node, self._storage.snapshot_path()
        created_ms = node.wall_ms()
        on_step = partial(self._after_copy_step, path)
        snapshot = await self._storage.take_snapshot(path, on_step, is_paced=True)
        if not snapshot.is_confirmed:
            node.log.warning("no majority could be asked to confirm this backup")
        with closing(snapshot):
            self._copied = self.total_bytes = snapshot.size
            manifest = Manifest(
                cluster_id=str(snapshot.meta.cluster_id),
                cluster_name=node.config.cluster.name,
                node=node.name,
                version=VERSION,
                created_ms=created_ms,
                revision=snapshot.meta.revision,
                applied_index=snapshot.index,
                entry_version=snapshot.entry_version,
                state_bytes=snapshot.size,
            )
            while self._compressed < snapshot.size:
                chunk = await node.blocking(self._compress_next, snapshot)
                await sink(manifest, chunk, self._compressed == snapshot.size)

    def _after_copy_step(self, path: Path) -> None:
        with suppress(FileNotFoundError):
            self._copied = os.stat(path).st_size
        self._throttle.rest_while_reading(self._node.directory.state_path)

    def _compress_next(self, snapshot: Snapshot) -> bytes:
        self._throttle.begin_step()
        data = snapshot.read(self._compressed, CHUNK_BYTES)
        self._compressed += len(data)
        chunk = self._compressor.compress(data)
        if self._compressed == snapshot.size:
            return chunk + self._compressor.flush()
        self._throttle.rest()
        return chunk

    def _no_space(self) -> Rejected:
        return Rejected(
            "backup_failed",
            f"node {self._node.name} needs {format_size(self.total_bytes)} of free disk "
            "space above its reserve for a copy of the state: free some, or use another node",
        )
