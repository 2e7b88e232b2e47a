"""Rewrite `state.db` and `index.db` without their free pages, while the node keeps serving.

A thread copies the rows of the state. The entries that the node applies meanwhile are then applied
to the copy too, as after a restart. Once both are equal, the copy replaces the file with one
rename. Until then the old file is untouched, so a failure or a crash loses only the copy. The index
needs no catching up: it is paused, and queries scan what it lacks.

The new files hold nothing that was deleted before the run began.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import apsw
import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState, find_damage, translate_errors
from cluster.core.machine.dense_copy import copy_rows
from cluster.core.machine.machine import Machine
from cluster.core.raft.log import StorageFailed
from cluster.core.storage.disk_space import DiskSpace
from cluster.core.storage.indexing import EventIndex
from cluster.core.storage.large_files import keep_open, sync_data
from cluster.core.storage.storage import Storage
from cluster.core.system.blocking import Blocking, cancellation_check
from cluster.core.system.logs import NodeLog
from cluster.core.system.private_files import create_private_database
from tremula.errors import Rejected, TremulaError, unwrap_single
from tremula.limits.keys import DEFRAG_BACKLOG_BYTES_MAX
from tremula.values.units import format_size

if TYPE_CHECKING:
    from cluster.core.node.replica import Replica

POLL_INTERVAL_S: Final = 0.05
"""How often the copy is synced, so that the Raft log never waits behind gigabytes of it."""
SLICE_S: Final = 0.003  # for applying entries to the copy, between two Raft steps


class Defragmenter:
    """Runs one defragmentation of this node at a time."""

    def __init__(
        self, replica: Replica, disk_space: DiskSpace, blocking: Blocking, log: NodeLog
    ) -> None:
        self._replica = replica
        self._disk_space = disk_space
        self._blocking = blocking
        self._log = log
        self._turn = trio.Lock()
        self._status: dict[str, Any] = {
            "node": replica.name, "state": "idle", "error": None,
            "copied_bytes": 0, "total_bytes": 0, "before_bytes": 0, "after_bytes": 0,
        }  # fmt: skip

    def status(self) -> dict[str, Any]:
        """Return the progress of the current run, or the outcome of the last one."""
        return dict(self._status)

    def start(self) -> None:
        """Start a run in the background, unless one is in progress."""

        async def run() -> None:
            with suppress(Rejected):  # the status has it
                await self.run()

        if self._status["state"] != "running":
            self._status.update(state="running", error=None, copied_bytes=0)
            self._storage.start_task(run)

    async def run(self) -> None:
        """Rewrite the files, after any run in progress. Raise Rejected if that is not possible."""
        async with self._turn:
            status = self._status
            status.update(state="running", error=None, copied_bytes=0, total_bytes=0)
            try:
                problem = await self._try_to_rewrite_files()
            except BaseException:
                status.update(state="failed", error="it was interrupted")
                raise
            if problem is not None:
                status.update(state="failed", error=problem)
                self._log.warning("defragmentation failed", problem=problem)
                raise _failure(problem)
            status["state"] = "done"
            sizes = {name: status[name] for name in ("before_bytes", "after_bytes")}
            self._log.info("defragmented", **sizes)

    @property
    def _storage(self) -> Storage:
        assert self._replica.storage is not None, "only a node that belongs to a cluster is served"
        return self._replica.storage

    async def _try_to_rewrite_files(self) -> str | None:
        """Return why the files were not rewritten. Raise only if the node cannot continue."""
        problem = None
        try:
            await self._rewrite_files()
        except* (TremulaError, StorageFailed, CorruptState, OSError, apsw.Error) as errors:
            if self._storage.is_closed:  # the new state failed to open
                raise
            first = unwrap_single(errors.exceptions[0])  # one cause can fail several tasks
            problem = first.detail if isinstance(first, Rejected) else str(first)
        return problem

    async def _rewrite_files(self) -> None:
        index = self._replica.index
        assert index is not None, "it is opened with the state"
        (state_size, state_free), (index_size, index_free) = self._storage.sizes(), index.sizes()
        before = state_size + index_size
        self._status.update(before_bytes=before, total_bytes=before - state_free - index_free)
        self._require_space(max(state_size - state_free, index_size - index_free))
        after = await self._rewrite_state(self._storage)
        self._status["after_bytes"] = after + (await self._rewrite_index(index) or index_size)

    async def _rewrite_state(self, storage: Storage) -> int:
        """Replace `state.db`, and return its new size."""
        async with self._temporary_copy(self._replica.directory.state_path) as (path, keep_old):
            with storage.recording() as entries:
                follower = _Follower(storage, entries)
                try:
                    await self._copy(storage.open_reader, path, follower.check)
                except Exception as error:
                    if find_damage(error, path):  # in the state, or only in the copy
                        await self._verify_state(follower)
                    raise
                with closing(state.connect(path)) as connection:
                    follower.open(connection)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(follower.run)
                        await self._switch(follower, path, keep_old)
        return storage.sizes()[0]

    async def _verify_state(self, follower: _Follower) -> None:
        """Start a repair if `state.db` is damaged. Nothing else may read that page for hours."""
        path, storage = self._replica.directory.state_path, self._storage

        def verify() -> None:
            with translate_errors(path), closing(storage.open_reader()) as reader:
                state.verify(reader, check)

        async with cancellation_check() as check:
            try:
                await self._blocking(verify)
            except CorruptState as damage:
                follower.check()  # a snapshot may have replaced the file
                storage.report_damage(damage)
                raise _failure(f"{path.name} is damaged: run `cluster doctor`") from None

    async def _switch(self, follower: _Follower, path: Path, keep_old: Callable[[], None]) -> None:
        """Wait until the copy has caught up, and then put it in place of `state.db`.

        The old file must also be checkpointed, which a long reader can delay.
        """
        storage = self._storage
        while True:
            await self._sync(path)
            is_ready = follower.is_caught_up and await storage.checkpoint() is not None
            if is_ready and storage.replace_with(path, partial(follower.finish, keep_old)):
                return
            await trio.sleep(POLL_INTERVAL_S)

    async def _rewrite_index(self, index: EventIndex) -> int | None:
        """Replace `index.db`, and return its new size, or None if it is not open."""
        async with self._temporary_copy(index.path) as (path, keep_old), index.paused():
            if not index.is_open:
                return None
            try:
                await self._copy(index.connect, path, lambda: None)
            except Exception as error:
                if (damage := find_damage(error, index.path)) is None:
                    raise
                index.discard(damage.detail)
                raise _failure(f"{index.path.name} is damaged, and is being rebuilt") from None
            await self._sync(path)
            with closing(state.connect(path)) as connection:
                connection.pragma("journal_mode", "WAL")
            keep_old()
            index.replace_with(path)
            return index.path.stat().st_size

    @asynccontextmanager
    async def _temporary_copy(self, of: Path) -> AsyncIterator[tuple[Path, Callable[[], None]]]:
        """Yield an empty file for a copy, and a function to call just before it replaces `of`.

        Deleting gigabytes takes seconds, and happens when the last descriptor is closed. So files
        that are about to be deleted are kept open, and closed in a thread.
        """
        path, deleted = of.with_name(f"{of.name}.copy-0"), ExitStack()

        def keep(*paths: Path) -> None:
            for each in paths:
                with suppress(OSError):
                    keep_open(each, deleted)

        try:
            create_private_database(path)
            yield path, lambda: keep(of, of.with_name(f"{of.name}-wal"))
        finally:
            keep(path)
            path.unlink(missing_ok=True)
            with deleted, trio.CancelScope(shield=True):
                await self._blocking(deleted.close)

    async def _copy(
        self, connect: Callable[[], apsw.Connection], path: Path, check: Callable[[], None]
    ) -> None:
        """Copy a database in a thread. Stop if `check` raises or the disk becomes too full."""
        source, done_before = await self._blocking(connect), self._status["copied_bytes"]
        is_cancelled = False

        async def supervise() -> None:
            nonlocal is_cancelled
            try:
                while True:
                    await trio.sleep(POLL_INTERVAL_S)
                    await self._sync(path)
                    check()
                    self._status["copied_bytes"] = done_before + os.stat(path).st_size
            finally:
                is_cancelled = True
                source.interrupt()

        with closing(source):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(supervise)
                with suppress(apsw.InterruptError):  # the supervisor raises the cause
                    await self._blocking(copy_rows, source, path, lambda: is_cancelled)
                nursery.cancel_scope.cancel()
        self._status["copied_bytes"] = done_before + os.stat(path).st_size

    async def _sync(self, path: Path) -> None:
        self._require_space(0)
        await self._blocking(_sync_file, path)

    def _require_space(self, size: int) -> None:
        """Fail unless the disk can take `size` more bytes and keep half of its reserve."""
        space = self._disk_space
        space.measure_disk()
        missing = size + space.reserve_bytes // 2 - space.disk.free_bytes
        if missing > 0:
            raise _failure(
                f"the disk needs {format_size(missing)} more for a copy of the data in use: free "
                "some space or enlarge the disk; free pages are reused meanwhile"
            )


class _Follower:
    """Keeps the copy up to date, by applying each entry that the node has applied meanwhile."""

    def __init__(self, storage: Storage, entries: deque[tuple[int, int, bytes]]) -> None:
        self._storage = storage
        self._original = storage.machine
        self._entries = entries
        self._copy: Machine  # set by `open`
        self._is_finished = False
        self.is_caught_up = False  # it had applied everything at its last turn

    def open(self, connection: apsw.Connection) -> None:
        """Start with the finished copy."""
        connection.pragma("journal_mode", "MEMORY")
        connection.pragma("synchronous", "OFF")
        self._copy = Machine(connection)

    def check(self) -> None:
        """Fail if the copy cannot catch up."""
        if self._storage.machine is not self._original:
            raise _failure("the node has received a snapshot meanwhile: try again")
        if self._storage.recorded_bytes > DEFRAG_BACKLOG_BYTES_MAX:
            raise _failure("too much was written meanwhile: try again with fewer writes")

    async def run(self) -> None:
        """Follow until `finish`. Each turn applies more entries than arrived since the last."""
        left = len(self._entries)
        while not self._is_finished:
            self.check()
            deadline = trio.current_time() + SLICE_S
            while self._entries and (len(self._entries) >= left or trio.current_time() < deadline):
                self._apply_next()
            left = len(self._entries)
            self.is_caught_up = not left
            await trio.sleep(0 if left else SLICE_S)

    def finish(self, then: Callable[[], None]) -> None:
        """Apply the remaining entries, make the copy durable, close it, and call `then`."""
        self._is_finished = True
        self.check()
        while self._entries:
            self._apply_next()
        self._copy.commit()
        if self._copy.digest != self._original.digest:
            raise _failure("the copy differs from the state: run `cluster doctor --deep`")
        connection = self._copy.connection
        connection.pragma("synchronous", "FULL")
        connection.pragma("journal_mode", "WAL")  # writes the first page, and so syncs the file
        connection.close()
        then()

    def _apply_next(self) -> None:
        index, term, command = self._entries.popleft()
        self._storage.recorded_bytes -= len(command)
        self._copy.apply(index, term, command)  # ignores those that the copy began with
        if self._copy.is_commit_due:
            self._copy.commit()


def _sync_file(path: Path) -> None:
    with path.open("rb") as file:
        sync_data(file.fileno())


def _failure(detail: str) -> Rejected:
    return Rejected("defrag_failed", detail)
