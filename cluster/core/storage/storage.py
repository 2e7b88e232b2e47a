"""The node's durable state for Raft: the state machine, checkpoints and snapshots.

`Storage` owns the open `Machine` and its file, `state.db`. It has these users:

- The Raft driver calls `apply` for each committed entry.
- Housekeeping calls `checkpoint` to make the state durable before it compacts the log.
- Long reads and comparisons with peers get their own connections from `open_reader` and
  `pin_reader`.
- A lagging peer or a backup gets a verified copy from `take_snapshot`. `receive_snapshot` and
  `replace_with` replace the file, and with it the `Machine`. snapshot_files.py has the copies.

An entry that overwrites many large values leaves some of the old ones to be copied into the key
history later. These *deferred* values are written in slices, before the next commit.

Long blocking work (checkpoints, snapshots) runs in a thread with its own connection. A lock keeps
it from running while an installed snapshot replaces the file.

This module only moves whole states, and does not decide what is replicated.
"""

import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Protocol

import apsw
import msgpack
import trio

from cluster.core.machine import state, verified_wal
from cluster.core.machine.corruption import CorruptState, translate_errors
from cluster.core.machine.key_history.deferred import SLICE_BYTES
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import NO_OP, VERSION, VERSION_MIN, unseal
from cluster.core.machine.results import Applied, OnResults
from cluster.core.net import descriptors
from cluster.core.raft.disk_latency import DiskLatency
from cluster.core.raft.log import LogStore, StorageFailed
from cluster.core.raft.snapshot import SnapshotSink, SnapshotSource
from cluster.core.storage.checkpoint_monitor import CheckpointMonitor
from cluster.core.storage.datadir import DataDir, replace_database
from cluster.core.storage.divergence import ComparisonVerdict
from cluster.core.storage.large_files import freed_in_thread
from cluster.core.storage.snapshot_files import FileSink, Snapshot, open_verified
from cluster.core.system.blocking import Blocking, cancellation_check, in_thread
from pubsub.log import Tail
from tremula.errors import Overloaded

VERIFIED_AT_START_BYTES_MAX = 1 << 30
"""Up to this size a node verifies its whole state before it serves (about 1.5 s), so that it never
serves from a damaged file. In a larger state, pages are verified when they are read."""

LOOP_PAGES_MAX = 1_500
"""Pages that a checkpoint in the event loop should move at most: about 20 ms."""
CHECKPOINT_ROUNDS_MAX = 16
"""If writes outrun this many checkpoints in a thread, the event loop moves the rest all the same.
That slows the writers down, and keeps the write-ahead file bounded."""
CHECKPOINT_EVERY_FSYNCS = 100
"""A checkpoint delays writes by up to four fsyncs, so on a very slow disk it is less frequent."""
NO_SPACE_BACKOFF_S = 1.0


Hash = Callable[[apsw.Connection, Callable[[int], None]], None]
"""Hashes a state for a comparison. It passes the bytes of each step to its second argument."""
Work = Callable[[apsw.Connection, Hash], None]
"""Runs in a thread with a reader of the state, and calls Hash with that reader or with a copy."""


class Disputed(Exception):
    """The state differs from that of a peer, and no majority says which is right."""

    def __init__(self, peers: Sequence[str]) -> None:
        super().__init__(f"its state differs from that of {', '.join(peers)}: run `cluster doctor`")


def _stop_node(damage: CorruptState) -> None:
    raise damage


class _HasMachine(Protocol):
    @property
    def machine(self) -> Machine: ...


def _write_deferred(machine: Machine) -> bool:
    """Write a slice of the key history's deferred values. Return False if there are none."""
    if not machine.deferred.by_revision:
        return False
    try:
        machine.deferred.write(SLICE_BYTES)
        machine.connection.cache_flush()  # or the commit would write all slices to the file
    except apsw.Error as error:
        raise machine.fail(error) from error
    return True


def _carry_over(old: Machine, new: Machine) -> None:
    """Keep what a machine has recorded since the node started."""
    new.digests, new.operations, new.duplicates = old.digests, old.operations, old.duplicates


async def commit_in_steps(owner: _HasMachine) -> None:
    """Commit the applied state, and yield while it has deferred values to write."""
    while _write_deferred(owner.machine):  # a snapshot may replace the machine meanwhile
        await trio.lowlevel.checkpoint()
    owner.machine.commit()


class Storage:
    """The driver's StateMachine. It calls `on_installed` when a snapshot has replaced the state.

    `applied_index_min` is where the Raft log begins: an older state could never catch up with it.
    """

    def __init__(
        self,
        directory: DataDir,
        on_applied: Callable[[Applied], None],
        applied_index_min: int,
        blocking: Blocking = in_thread,
        has_space_for: Callable[[int], bool] = lambda size: True,
        founding_version: int = VERSION,
    ) -> None:
        """`has_space_for` checks whether a file of some size may be created: a snapshot must not
        use the space that the node itself needs. A new cluster begins at the entry version
        `founding_version`."""
        self._founding_version = founding_version
        self.is_founding = False  # the only entries so far are those that begin a term
        self._directory = directory
        self._blocking = blocking
        self._on_applied = on_applied
        self._lock = threading.Lock()
        self._nursery: trio.Nursery | None = None
        self._creating = trio.Lock()
        self._snapshot_count = 0
        self._checkpointed_at = -inf
        self._checkpointed_pages = 0
        self.checkpoints = CheckpointMonitor(directory.state_path)
        self._recorded: deque[tuple[int, int, bytes]] | None = None
        self.recorded_bytes = 0  # of the entries in `recording`; its user subtracts what it takes
        self.is_closed = False  # replacing the file failed, so the node must stop
        self.on_installed: Callable[[], None] = lambda: None
        self.on_results: OnResults | None = None  # see `Machine.apply`
        self.has_space_for = has_space_for
        self.disk = DiskLatency()  # a running node sets these two to those of its Raft engine
        self.pause_apply: Callable[[], AbstractContextManager[None]] = nullcontext
        # Runs Work, and compares its hash with those of the peers (comparison.py).
        self.compare: Callable[[Work, bool], Awaitable[ComparisonVerdict]] = self.read_alone
        self.report_damage: Callable[[CorruptState], None] = _stop_node  # found by a check
        self._calls_at: dict[int, list[Callable[[], None]]] = {}  # by log index
        for stale in directory.path.glob("*.db.copy-*"):
            stale.unlink()
        self.machine = self._open(applied_index_min)
        self.tail = Tail()

    def _open(self, applied_index_min: int, is_verified: bool = False) -> Machine:
        path = self._directory.state_path
        with translate_errors(path):
            return self._open_at(path, applied_index_min, is_verified)

    def _open_at(self, path: Path, applied_index_min: int, is_verified: bool) -> Machine:
        connection = state.open_state(path, applied_index_min=applied_index_min)
        # the write-ahead file has an intact copy of any page that a power cut tore
        state.checkpoint(connection)
        if not is_verified and path.stat().st_size <= VERIFIED_AT_START_BYTES_MAX:
            state.verify_pages(connection)
        meta = state.load(connection)
        if meta.cluster_id is None:
            identity = self._directory.identity
            with connection:
                connection.execute(
                    "UPDATE meta SET cluster_id = ?, members = ?",
                    (identity.cluster_id, msgpack.packb(identity.founders)),
                )
                # All members of a new cluster know this version; an existing cluster's may not.
                if any(row[:2] == [identity.node, identity.uid] for row in identity.founders):
                    state.store_entry_version(connection, self._founding_version)
            # After a power cut, the log could not restore that version.
            state.checkpoint(connection)
        elif meta.cluster_id != self._directory.identity.cluster_id:
            raise CorruptState(str(path), f"it belongs to cluster {meta.cluster_id}")
        return Machine(connection)

    def sizes(self) -> tuple[int, int]:
        """Return the size of the state file and its free bytes."""
        return state.sizes(self.machine.connection)

    def run_in(self, nursery: trio.Nursery) -> None:
        """Set the nursery in which copies of the state are made."""
        self._nursery = nursery

    def start_task(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Start a task that ends before the state is closed."""
        assert self._nursery is not None, "copies are made while the node runs"
        self._nursery.start_soon(task, *arguments)

    def stamps(self) -> tuple[int, int, int, int]:
        """Return the steady and elapsed clocks, the wall clock's offset, and the entry version."""
        machine = self.machine
        clocks = machine.steady_ms, machine.elapsed_ms, machine.offset_ms
        return *clocks, machine.entry_version

    def apply(self, index: int, term: int, command: bytes) -> list[object]:
        if self.is_founding and command[:1] != bytes([NO_OP]):
            self._check_founding_version(command)
        applied = self.machine.apply(index, term, command, self.on_results)
        if self._recorded is not None:
            self._recorded.append((index, term, command))
            self.recorded_bytes += len(command)
        if applied.trimmed_to:
            self.tail.forget(applied.trimmed_to)
        if applied.batch is not None:
            self.tail.append(applied.batch)
        self._on_applied(applied)
        if self._calls_at:
            self._run_due_calls()
        return applied.results

    def _check_founding_version(self, command: bytes) -> None:
        """Follow the first entry with operations if it is older than this founder has assumed.

        The other founders then have a hold or another release. Keeping the newer version would
        skip the migrations that they will run.
        """
        self.is_founding = False
        items = unseal(command[1:])
        if items is not None and VERSION_MIN <= items[0] < self.machine.entry_version:
            self.machine.forget_founding_version()

    def reapply_uncommitted(self, log: LogStore) -> None:
        """Restore the applied state after a read has met damage, which ends the transaction."""
        old, connection = self.machine, self.machine.connection
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        committed = state.load(connection).applied_index
        if committed == old.applied_index:
            return
        new = Machine(connection)
        for entry in log.slice(committed + 1, old.applied_index - committed, log.kept_bytes):
            new.apply(entry.index, entry.term, entry.command)
        new.commit()
        _carry_over(old, new)
        self.machine = new

    def call_at(self, index: int, call: Callable[[], None]) -> None:
        """Call a function between two entries, as soon as `index` is applied or was skipped."""
        self._calls_at.setdefault(index, []).append(call)
        self._run_due_calls()

    def _run_due_calls(self) -> None:
        for index in [each for each in self._calls_at if each <= self.machine.applied_index]:
            for call in self._calls_at.pop(index):
                call()

    def connect(self) -> apsw.Connection:
        """Return the connection that sees the whole applied state."""
        return self.machine.connection

    def commit_if_due(self) -> None:
        """Commit if enough has been applied. Called when no client is waiting."""
        if self.machine.is_commit_due and not self.machine.deferred.by_revision:
            self.machine.commit()

    def continue_entry(self) -> bool:
        """Write a slice of the deferred values. Return False if there were none."""
        return bool(self.machine.deferred.by_revision) and _write_deferred(self.machine)

    def is_checkpoint_due(self) -> bool:
        """Return whether enough time has passed or enough was written to pay for a checkpoint."""
        if trio.current_time() < self.checkpoints.retry_at:
            return False
        fsync_s = max(self.disk.median_s, self.disk.current_s)
        due = self._checkpointed_at + CHECKPOINT_EVERY_FSYNCS * fsync_s
        pages = state.pages_written(self.machine.connection) - self._checkpointed_pages
        return trio.current_time() >= due or pages * state.PAGE_BYTES >= state.CACHE_BYTES // 2

    async def checkpoint(self) -> int | None:
        """Make the applied state durable, and return the index up to which the log may be cut."""
        self.checkpoints.begin_attempt()
        done = await self._checkpoint_in_rounds()
        if done is None:
            return None
        if done.wal_pages or done.applied_index is not None:  # or it could not begin
            page_bytes = state.PAGE_BYTES
            self.checkpoints.end_attempt(done.wal_pages * page_bytes, done.moved_pages * page_bytes)
        return done.applied_index

    async def sync_if_blocked(self) -> int | None:
        """Make the state durable in the write-ahead file if readers keep blocking checkpoints, and
        return the index up to which the log may be cut. The log would otherwise fill the memory."""
        if self.checkpoints.blocked_attempts < 2:
            return None
        await commit_in_steps(self)
        index = self.machine.applied_index
        return index if await self._blocking(self._sync_in_thread) else None

    def _sync_in_thread(self) -> bool:
        with self._lock, translate_errors(self._directory.state_path):
            return verified_wal.sync(self._directory.state_path)

    async def _checkpoint_in_rounds(self) -> state.Checkpoint | None:
        """Return the outcome of the last round, or None if no more files can be opened.

        Only a checkpoint between two writes empties the write-ahead file, so the last one runs in
        the event loop. Checkpoints in a thread go first, until little is left for it. On a
        slow disk the last one also runs in a thread, while no entries are applied.
        """
        await commit_in_steps(self)
        self._checkpointed_at = trio.current_time()
        self._checkpointed_pages = state.pages_written(self.machine.connection)
        for _ in range(CHECKPOINT_ROUNDS_MAX):
            self._limit_truncation()
            written = state.pages_written(self.machine.connection)
            done = await self._blocking(self._checkpoint_in_thread)
            if done is None or done.wal_pages - done.moved_pages > LOOP_PAGES_MAX:
                return done  # out of file descriptors, or a reader still needs the old pages
            self._limit_truncation()
            await commit_in_steps(self)
            if state.pages_written(self.machine.connection) - written <= LOOP_PAGES_MAX:
                break
        if not self.disk.is_slow:
            return state.checkpoint(self.machine.connection)
        with self.pause_apply():
            watchdog = trio.CancelScope()
            self.start_task(self._block_if_hanging, watchdog)
            try:
                return await self._blocking(partial(self._checkpoint_in_thread, restarts_wal=True))
            finally:
                watchdog.cancel()

    async def _block_if_hanging(self, scope: trio.CancelScope) -> None:
        """Block the event loop until a hanging checkpoint ends, as the driver does for a commit.

        A node that can apply nothing must fall silent, so that its peers elect another leader and
        its clients move.
        """
        with scope:
            while True:
                began = trio.current_time()
                # The limit grows if the whole disk slows down meanwhile.
                while trio.current_time() < began + self.disk.hang_s:  # noqa: ASYNC110
                    await trio.sleep_until(began + self.disk.hang_s)
                with self._lock:  # the checkpoint's thread holds it, once it has started
                    pass

    def _limit_truncation(self) -> None:
        """Shrink a large write-ahead file in steps. The first commit after a complete checkpoint
        truncates it in the event loop, at 0.3 ms for each MiB."""
        connection, step = self.machine.connection, state.WAL_FILE_BYTES_MAX
        with suppress(FileNotFoundError):  # there is nothing to truncate
            size = Path(connection.filename_wal).stat().st_size
            connection.pragma("journal_size_limit", max(step, size - step))

    def _checkpoint_in_thread(self, restarts_wal: bool = False) -> state.Checkpoint | None:
        """Return None if no more files can be opened: the log keeps its entries until then."""
        try:
            path = self._directory.state_path
            with self._lock, state.connected(path, is_secondary=True) as connection:
                done = state.checkpoint(connection)
                if restarts_wal and done.applied_index is not None:
                    verified_wal.restart(connection)
                return done
        except StorageFailed as failed:
            if isinstance(failed.__cause__, apsw.CantOpenError):
                return None
            raise

    def open_reader(self) -> apsw.Connection:
        """Open a connection to the committed state, for a read in a thread.

        Call it in that thread, because a checkpoint may block it. The caller commits first, and
        closes the connection. Raises Overloaded if no more files can be opened.
        """
        with self._lock:
            connection = self._connect_reader("")
            with translate_errors(self._directory.state_path):
                verified_wal.verify_frames(connection)  # it has no cache, and so reads them
            return connection

    def pin_reader(self) -> apsw.Connection:
        """Commit, and open a connection that keeps seeing exactly this state.

        Call it in the event loop, which alone replaces the file. Raises like `open_reader`. It
        does not verify the write-ahead file: a copy does that, and a hash would be outvoted.
        """
        self.machine.commit()
        return self._connect_reader("BEGIN")

    def _connect_reader(self, begin: str) -> apsw.Connection:
        try:
            connection = state.connect(self._directory.state_path, is_secondary=True)
            self.checkpoints.add_reader(connection)
            connection.execute(begin)
            state.load(connection)  # opens the remaining files
        except apsw.CantOpenError:
            raise Overloaded("the node's table of open files", descriptors.limit()) from None
        return connection

    async def read_alone(self, work: Work, is_paced: bool) -> ComparisonVerdict:
        """Do the work of a comparison in which no peer can take part."""

        def run() -> None:
            with (
                translate_errors(self._directory.state_path),
                closing(self.open_reader()) as reader,
            ):
                work(reader, lambda connection, on_step: None)

        await commit_in_steps(self)
        await self._blocking(run)
        return ComparisonVerdict()

    # --- defragmentation (cluster/features/space/defrag.py) ---

    @contextmanager
    def recording(self) -> Iterator[deque[tuple[int, int, bytes]]]:
        """Commit, and collect the arguments of each later `apply` during the block."""
        self.machine.commit()
        self._recorded, self.recorded_bytes = deque(), 0
        try:
            yield self._recorded
        finally:
            self._recorded = None

    def replace_with(self, path: Path, finish: Callable[[], None]) -> bool:
        """Continue with a copy, which `finish` makes current and durable. Open readers keep the
        old file.

        Call it right after a complete checkpoint: a crash may leave the old file without its
        write-ahead file. Returns False, without calling `finish`, if a thread is in the way.
        """
        if not self._lock.acquire(blocking=False):
            return False
        old, target = self.machine, self._directory.state_path
        try:
            finish()
            self.is_closed = True
            with translate_errors(target):
                old.connection.close()
                replace_database(path, target)
                self.machine = new = Machine(state.open_state(target))
            self.is_closed = False
        finally:
            self._lock.release()
        _carry_over(old, new)
        return True

    # --- sending a snapshot ---

    def create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None:
        """Start creating a consistent snapshot. `ready` is called later, in the event loop."""
        self.start_task(self._create_snapshot, ready)

    async def _create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None:
        source = None
        async with self._creating:  # one at a time, so that each sees the space that is left
            if self.has_space_for(state.copy_bytes(self.machine.connection)):
                async with cancellation_check() as check:  # a shutdown must not wait for the copy
                    # The peer waits. `take_snapshot` has reported any damage.
                    with suppress(StorageFailed, OSError, Overloaded, CorruptState, Disputed):
                        source = await self.take_snapshot(self.snapshot_path(), check)
        if source is None:
            await trio.sleep(NO_SPACE_BACKOFF_S)  # then the peer's need is checked again
        ready(source)

    def snapshot_path(self) -> Path:
        """Return an unused name for a snapshot. A node removes such files when it starts."""
        self._snapshot_count += 1
        return self._directory.path / f"state.db.copy-{self._snapshot_count}"

    async def take_snapshot(
        self, path: Path, on_step: Callable[[], None] = lambda: None, *, is_paced: bool = False
    ) -> Snapshot:
        """Copy the state in a thread, and compare the copy with the peers' states at its index.

        `path` exists only meanwhile, whatever the outcome. See `state.backup` for `on_step`. Raises
        StorageFailed, CorruptState, Disputed, OSError or Overloaded.
        """

        def copy(reader: apsw.Connection, hash_: Hash) -> None:
            with translate_errors(path), closing(reader):
                reader.pragma("cache_size", 100)  # each page is read once
                state.backup(reader, path, on_step, syncs=False)
            with state.connected(path) as connection:
                hash_(connection, lambda size: on_step())

        try:
            verdict = await self.compare(copy, is_paced)
            if verdict.is_disputed:
                raise Disputed(verdict.differing)
            return await self._blocking(open_verified, path, verdict, on_step)
        except CorruptState as damage:
            self.report_damage(damage)
            raise
        finally:
            with freed_in_thread(path):  # the open file is enough, and a crash leaves nothing
                path.unlink(missing_ok=True)  # noqa: ASYNC240 - it frees no blocks

    # --- receiving a snapshot ---

    def receive_snapshot(self) -> SnapshotSink:
        return FileSink(self._directory.incoming_path, self._install_snapshot)

    def _install_snapshot(self) -> None:
        with self._lock, freed_in_thread(self._directory.state_path):
            self.machine.connection.close()
            replace_database(self._directory.incoming_path, self._directory.state_path)
            self.machine = self._open(0, is_verified=True)  # by the sender, and by its digest
        self.is_founding = False
        self.tail.clear()
        self.on_installed()

    def close(self) -> None:
        """Close cleanly, so that the next start has nothing to recover."""
        self.machine.commit()
        with translate_errors(self._directory.state_path):
            state.checkpoint(self.machine.connection)
            self.machine.connection.close()
