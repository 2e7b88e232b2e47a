"""`index.db`: the node's event index, and the task that keeps it up to date.

The index finds events by their *terms*, such as the topic and the key (pubsub/index/README.md). New
events are added to a `RecentIndex` in memory, which is flushed to the file when it is full. The
`Merger` combines the flushed parts.

The task follows the log in slices of under a millisecond, or two when it flushes a thousand events.
Writers and consumers have priority: under heavy load it waits until it lags by
INDEX_LAG_EVENTS_MAX, and under any load it uses a tenth of the time. The write path only reports
runs of events with the same terms, as in most streams, so that those need not be read again.
Queries scan whatever is not indexed yet. Only a call that waits for one makes the task hurry.

The file is derived data, so no problem with it stops a node. It is rebuilt if it is missing or
corrupt, or belongs to another cluster, format or log. After a disk error the task retries later.
Commits are not synced: each transaction also stores the position of the index.

The index must never delay a Raft step, and no result may depend on it.

`run` opens the file and calls `_follow`, which decides when to work. Each `_step` then indexes some
new events or merges some parts. A query in another thread takes its own view with `open_view`.
"""

import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

import apsw
import trio

from cluster.core.machine import state, verified_wal
from cluster.core.machine.corruption import CorruptState, storage_error
from cluster.core.storage.checkpoint_monitor import CheckpointMonitor
from cluster.core.storage.datadir import replace_database
from cluster.core.storage.storage import Storage
from cluster.core.system.blocking import Blocking
from cluster.core.system.logs import NodeLog
from cluster.core.system.private_files import create_private_database
from pubsub import log
from pubsub.apply import Terms
from pubsub.index import event_index, event_query
from pubsub.index.event_merge import Merger
from pubsub.index.event_query import Filter, IndexPart, MatchPage
from pubsub.index.event_terms import RecentIndex
from pubsub.log import Columns
from tremula.events import ancestry
from tremula.limits.events import INDEX_LAG_EVENTS_MAX, READ_BYTES_MAX

POLL_INTERVAL_S: Final = 0.1  # events that arrive within this time are indexed together
PAUSE_S: Final = 0.001  # between two slices
BUSY_LATE_S: Final = 0.002  # waking up this late means that the event loop is busy
BUSY_EVENTS: Final = 200  # written or consumed per POLL_INTERVAL_S; more means heavy load
BUSY_SHARE: Final = 0.1  # of the event loop's time, while any entries are being applied
RETRY_S: Final = 5.0  # after a disk error, or a blocked checkpoint
SLICE_S: Final = 0.0003  # then requests that arrived meanwhile are served
STEPS_MAX: Final = 4  # per slice, in case the clock does not advance
STEP_EVENTS: Final = 256  # half a millisecond where they have little in common
AWAITED_STEPS: Final = 32  # per slice while a call waits: about as long as a turn of the hooks
FIND_EVENTS_MAX: Final = 1_024  # that `find` examines: about 2 ms
CHECKPOINT_BYTES: Final = 4 * 1024 * 1024  # written since the last one
CACHE_BYTES: Final = 4 * 1024 * 1024
SHARED_TERM_RANGES_MAX: Final = 256  # remembered ranges of events with the same terms
PAGE_BYTES: Final = 4096
_CHECKSUM_BYTES: Final = 8
_BUSY_MS: Final = 1_000
_POSITION: Final = verified_wal.Counter("position", "revision")


class AppliedLog:
    """The node's applied event log.

    Read errors are reported as errors of the state, not the index.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    @property
    def revision(self) -> int:
        return self._storage.machine.revision

    @property
    def event_traffic(self) -> int:
        return self._storage.machine.event_traffic

    @property
    def first_revision(self) -> int:
        connection = self._storage.machine.connection
        try:
            return log.first_revision(connection)
        except apsw.Error as error:
            raise storage_error(connection.filename, error) from error

    def count_after(self, revision: int) -> int:
        machine = self._storage.machine
        return ancestry.count_revisions(
            machine.cluster_id.ancestors, revision + 1, machine.revision
        )

    def columns(self, from_revision: int, events_max: int, bytes_max: int) -> Columns | None:
        connection = self._storage.machine.connection
        try:
            return log.columns(connection, from_revision, events_max, bytes_max)
        except apsw.Error as error:
            raise storage_error(connection.filename, error) from error


class IndexView(NamedTuple):
    """The view of the index for one query. It is taken at once, used in any thread, then closed."""

    sources: list[IndexPart]
    connection: apsw.Connection | None
    report_error: Callable[[apsw.Error], None] = lambda error: None  # reports a read error

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()


class _SharedTermRange(NamedTuple):
    """Events that all have the same terms."""

    first_revision: int
    last_revision: int
    terms: Terms


class EventIndex:
    """The event index of one node, maintained by `run`."""

    def __init__(
        self,
        path: Path,
        cluster_id: str,
        followed: AppliedLog,
        blocking: Blocking,
        logger: NodeLog,
    ) -> None:
        self.path = path
        self.rebuilds = 0
        self.checkpoints = CheckpointMonitor(path, logger)
        self.may_grow: Callable[[], bool] = lambda: True  # whether there is enough disk space
        self._cluster_id = cluster_id
        self._log = followed
        self._blocking = blocking
        self._logger = logger
        self._connection: apsw.Connection | None = None
        self._merger: Merger | None = None
        self._recent = RecentIndex(1)
        self._view: RecentIndex | None = None  # what readers see; None while they must not use it
        self._reached = 0  # the indexed revision when the file was opened
        self._is_verified = False  # the index is known to belong to this log
        self._problem: str | None = None  # the problem that a reader or the task found
        self._merges_next = False
        self._trimmed_to = 0
        self._written_bytes = 0
        self._is_notified = False
        self._is_written_to = False  # entries were applied since the last slice
        self._polled_at = 0.0
        self._polled_traffic = 0
        self._is_awaited = False  # a call or a reader waits for it to catch up
        self._is_heavy = False  # the traffic at the last poll
        self._changed = trio.Event()
        self._turn = trio.Lock()  # held by `run`, or during a pause
        self._following = trio.CancelScope()
        self._opening = threading.Lock()  # the file is not replaced while a reader opens it
        self._shared_term_ranges: deque[_SharedTermRange] = deque(maxlen=SHARED_TERM_RANGES_MAX)

    # --- for the node ---

    @property
    def lag(self) -> int:
        """The number of events that are not indexed yet."""
        return self._log.count_after(self._recent.last_revision)

    def applied(self) -> None:
        """Note that entries were applied. Hot path."""
        self._is_written_to = True
        # Keepalives and checkpoints have no events.
        if not self._is_notified and (self._merger is None or self._has_work()):
            self._is_notified = True
            self._changed.set()

    def record_shared_terms(self, first_revision: int, count: int, terms: Terms) -> None:
        """Record that the events of an entry all have the same terms. Hot path."""
        last = self._shared_term_ranges[-1] if self._shared_term_ranges else None
        if last is None or (last.last_revision + 1, last.terms) != (first_revision, terms):
            last = _SharedTermRange(first_revision, first_revision, terms)
            self._shared_term_ranges.append(last)
        self._shared_term_ranges[-1] = last._replace(last_revision=first_revision + count - 1)

    def installed(self) -> None:
        """Verify the index against the log again, because a snapshot has replaced the state."""
        self._is_verified = False
        self._shared_term_ranges.clear()
        self.applied()

    async def run(self) -> None:
        """Run until cancelled."""
        self.applied()
        while True:
            try:
                with trio.CancelScope() as self._following:
                    async with self._turn:
                        if self._connection is None:
                            self._open()
                        await self._follow()
            except apsw.Error as error:
                # Wait first: a process that is being killed must not touch its files again.
                self.close()
                await trio.sleep(RETRY_S)
                if isinstance(storage_error(str(self.path), error), CorruptState):
                    self._problem = str(error)
                else:
                    self._logger.warning("the event index has to wait", problem=str(error))
                self._changed.set()

    def close(self) -> None:
        """Close the file. Events that were indexed only in memory are indexed again at the next
        start."""
        with suppress(apsw.Error):  # the file is rebuilt if necessary
            self._disconnect()

    # --- defragmentation (cluster/features/space/defrag.py) ---

    @property
    def is_open(self) -> bool:
        """Whether the file is in use, and not waiting for a retry or a rebuild."""
        return self._connection is not None and self._problem is None

    def sizes(self) -> tuple[int, int]:
        """Return the size of the file and its free bytes, or zeros if it is not open."""
        return (0, 0) if self._connection is None else state.sizes(self._connection)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Write nothing to the file during the block."""
        self._following.cancel()
        try:
            async with self._turn:
                yield
        finally:
            self._changed.set()

    def connect(self) -> apsw.Connection:
        """Open another connection to the file."""
        return _connect(self.path)

    def replace_with(self, path: Path) -> None:
        """Continue with a copy that was made during this pause."""
        with self._opening:
            self._disconnect()
            self.path.unlink()  # a crash must not leave it without its write-ahead file
            replace_database(path, self.path)

    # --- for readers ---

    def open_view(self) -> IndexView:
        """Return the current index for one query. Safe to call from any thread."""
        if (recent := self._view) is None:
            return IndexView([], None)
        connection: apsw.Connection | None = None
        try:
            with self._opening:
                connection = _connect(self.path, readonly=True)
                self.checkpoints.add_reader(connection)
                verified_wal.verify_frames(connection)
                connection.execute("BEGIN")
                sources = event_query.sources(connection, recent)
            return IndexView(sources, connection, self.report_error)
        except apsw.Error as error:
            if connection is not None:
                connection.close()
            self.report_error(error)
            return IndexView([], None)

    def find(
        self,
        applied: apsw.Connection,
        wanted: Filter,
        first: int,
        last: int,
        *,
        limit: int = 1,
        bytes_max: int = 1,
    ) -> MatchPage:
        """Search briefly on the event loop. If that is not enough, the index stops yielding."""
        query = partial(
            event_query.query, applied, wanted=wanted, low=first, high=last,
            limit=limit, bytes_max=bytes_max, examined_max=FIND_EVENTS_MAX,
        )  # fmt: skip
        try:
            is_usable = self.is_open and self._view is not None
            page = query(event_query.sources(self._connection, self._view) if is_usable else [])
        except apsw.Error as error:
            page = query([])  # this raises again unless the index is at fault
            self.report_error(error)
        self._is_awaited |= len(page.events) < limit and page.next_revision is not None
        return page

    def report_error(self, error: apsw.Error) -> None:
        """Handle a reader's error. Without the index, results are the same but slower."""
        if isinstance(storage_error(str(self.path), error), CorruptState):
            self.discard(str(error))

    def discard(self, problem: str) -> None:
        """Stop using a damaged file, and rebuild it."""
        self._view = None
        self._problem = problem

    # --- the file ---

    def _open(self) -> None:
        if self._problem is not None:
            self._remove(self._problem)
        try:
            self._connection = self._open_connection()
        except (apsw.CorruptError, apsw.NotADBError) as error:
            self._remove(str(error))
            self._connection = self._open_connection()
        known = event_index.position(self._connection)
        assert known is not None, "checked, or created just now"
        self._merger = Merger(self._connection)
        self._recent = RecentIndex(known.revision + 1)
        self._reached = known.revision
        self._is_verified = False
        self._trimmed_to = 0

    def _open_connection(self) -> apsw.Connection:
        connection = _connect(self.path)
        try:
            if connection.pragma("page_count") == 0:
                connection.reserve_bytes(reserve=_CHECKSUM_BYTES)
                connection.pragma("page_size", PAGE_BYTES)
                connection.pragma("journal_mode", "WAL")
                event_index.create(connection, self._cluster_id)
            verified_wal.verify_recovery(connection, _POSITION)
            # The VFS believes the header: one that announces no checksums turns them off.
            checked = int(connection.pragma("checksum_verification") or 0) == 1
            known = event_index.position(connection) if checked else None
            if known is None or known.cluster_id != self._cluster_id:
                raise apsw.NotADBError("it belongs to another cluster")
        except BaseException:
            connection.close(True)
            raise
        return connection

    def _remove(self, why: str) -> None:
        self._disconnect()
        for suffix in ("", "-wal", "-shm"):
            self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
        self._problem = None
        self.rebuilds += 1
        self._logger.warning("rebuilding the event index", problem=why)

    def _disconnect(self) -> None:
        self._view = None
        connection, self._connection, self._merger = self._connection, None, None
        if connection is not None:
            connection.close(True)

    # --- indexing ---

    async def _follow(self) -> None:
        """Wait for new entries, and then work in slices until the index has caught up."""
        with trio.move_on_after(RETRY_S if self.checkpoints.blocked_attempts else inf):
            await self._changed.wait()
        if self.checkpoints.blocked_attempts:  # to notice that the reader has ended
            await self._checkpoint_if_due()
        self._changed = trio.Event()
        self._is_notified = False
        self._polled_at, self._polled_traffic = trio.current_time(), self._log.event_traffic
        await trio.sleep(POLL_INTERVAL_S)
        pause_s = PAUSE_S
        while self._has_work():
            started = trio.current_time()
            await trio.sleep(pause_s)
            late_s = trio.current_time() - started - pause_s
            is_busy = self._has_heavy_traffic() or late_s > BUSY_LATE_S
            self._is_awaited &= self.lag > STEP_EVENTS
            if self._is_awaited and self.may_grow():
                await self._catch_up()
                continue
            if not self.may_grow() or (is_busy and self.lag <= INDEX_LAG_EVENTS_MAX):
                await trio.sleep(POLL_INTERVAL_S)
                continue
            was_written_to, self._is_written_to = self._is_written_to, False
            started = trio.current_time()
            for _ in range(STEPS_MAX):
                self._step()
                if not self._has_work() or trio.current_time() > started + SLICE_S:
                    break
            pause_s = PAUSE_S
            if was_written_to or self._is_heavy:  # many slices fit between two large entries
                pause_s = max(PAUSE_S, (trio.current_time() - started) / BUSY_SHARE)
            if self._written_bytes >= CHECKPOINT_BYTES:
                await self._checkpoint_if_due()

    async def _catch_up(self) -> None:
        """Index a larger slice, whatever the load."""
        for _ in range(AWAITED_STEPS):
            if self._has_work():
                self._step()
        if self._written_bytes >= CHECKPOINT_BYTES:
            await self._checkpoint_if_due()

    async def _checkpoint_if_due(self) -> None:
        if trio.current_time() >= self.checkpoints.retry_at:
            self._written_bytes = 0
            self.checkpoints.begin_attempt()
            if sizes := await self._blocking(_checkpoint, self.path):
                self.checkpoints.end_attempt(*sizes)

    def _has_heavy_traffic(self) -> bool:
        """Check whether so many events were written or consumed since the last poll that indexing
        would slow them."""
        now = trio.current_time()
        if now - self._polled_at < POLL_INTERVAL_S:
            return False
        traffic = self._log.event_traffic
        events, self._polled_traffic = traffic - self._polled_traffic, traffic
        elapsed, self._polled_at = now - self._polled_at, now
        self._is_heavy = events > BUSY_EVENTS * elapsed / POLL_INTERVAL_S
        return self._is_heavy

    def _has_work(self) -> bool:
        if self._problem is not None:
            return True
        if not self._is_verified:
            return self._log.revision >= self._reached
        assert self._merger is not None, "opened"
        return self.lag > 0 or self._merger.has_work

    def _step(self) -> None:
        """Do one step, alternating between indexing new events and merging."""
        if self._problem is not None:
            self._open()
        if not self._is_verified and not self._verify():
            return
        assert self._merger is not None, "opened"
        first = self._log.first_revision
        if first != self._trimmed_to:
            self._trimmed_to = first
            self._merger.on_trimmed(first)
            if self._recent.last_revision < first - 1:
                self._begin(first)
        if self._merger.has_work and (self._merges_next or not self.lag):
            self._written_bytes += 8 * self._merger.step(first)
            self._merges_next = False
        else:
            self._index_next()
            self._merges_next = True

    def _index_next(self) -> None:
        """Add the next events to the index in memory, or flush that if it cannot take them."""
        recent = self._recent
        following = recent.last_revision + 1
        events = None
        if recent.can_add(following):
            if self._index_shared_terms(following):
                return
            events = self._log.columns(following, STEP_EVENTS, READ_BYTES_MAX)
            if events is None:
                return
            following = events.revisions[0]
        if events is None or not recent.can_add(following):
            assert self._connection is not None, "opened"
            assert self._merger is not None, "opened"
            self._written_bytes += 8 * event_index.flush(self._connection, recent)
            self._merger.on_flushed()
            self._begin(recent.last_revision + 1)
            return
        if recent.newest is None:
            recent = self._begin(following)
        recent.add(events)

    def _index_shared_terms(self, following: int) -> bool:
        """Index a run of events with the same terms that starts here.

        Returns False if there is none.
        """
        shared = self._shared_term_ranges
        while shared and shared[0].last_revision < following:
            shared.popleft()
        if not shared or shared[0].first_revision > following:
            return False
        recent = self._recent
        if recent.newest is None:
            recent = self._begin(following)
        last = min(shared[0].last_revision, recent.end)
        at = self._log.columns(last, 1, 1)
        if at is None or at.revisions[0] != last:
            return False  # retention has removed it
        recent.add_uniform(last, shared[0].terms, at)
        return True

    def _begin(self, first_revision: int) -> RecentIndex:
        """Start an empty index in memory, and show it to readers."""
        self._recent = RecentIndex(first_revision)
        self._view = self._recent
        return self._recent

    def _verify(self) -> bool:
        """Verify that the index belongs to this log.

        Returns False while the state lags behind the index, as it may briefly after a crash.
        """
        assert self._connection is not None, "opened"
        known = event_index.position(self._connection)
        assert known is not None, "checked when it was opened"
        if known.revision > self._log.revision:
            return False
        if known.revision:
            found = self._log.columns(known.revision, 1, 1)
            exists = found is not None and found.revisions[0] == known.revision
            # Both tuples end with the log index and the time, which identify the event.
            if found is not None and exists and found[-2:] != known[2:]:
                self._problem = f"event {known.revision} is another one"
                self._disconnect()
                self._open()
        self._is_verified = True
        self._view = self._recent
        return True


def _connect(path: Path, *, readonly: bool = False) -> verified_wal.VerifyingConnection:
    state.register_checksums()
    if not readonly:
        create_private_database(path)
    flags = apsw.SQLITE_OPEN_READONLY if readonly else apsw.SQLITE_OPEN_READWRITE
    connection = verified_wal.VerifyingConnection(
        path, None if readonly else _POSITION, flags=flags, vfs=state.CHECKSUMS
    )
    connection.set_busy_timeout(_BUSY_MS)
    connection.pragma("synchronous", "NORMAL")
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("journal_size_limit", 2 * CHECKPOINT_BYTES)
    connection.pragma("cache_size", -CACHE_BYTES // 1024)
    connection.pragma("temp_store", "MEMORY")
    return connection


def _checkpoint(path: Path) -> tuple[int, int] | None:
    """Move the write-ahead file into the database so that it can be reused. Runs in a thread.

    Returns its bytes and those that were moved, or None if the file was locked.
    """
    with closing(_connect(path)) as connection, suppress(apsw.BusyError):
        pages, moved = verified_wal.checkpoint(connection)
        verified_wal.restart(connection)
        return pages * PAGE_BYTES, moved * PAGE_BYTES
    return None
