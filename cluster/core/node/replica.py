"""A node's replica of the cluster's state: the Raft engine, the applied state and the event index.

`open` connects the engine to the storage. The rest of the node proposes operations here, and learns
of changes through the `on_` lists of callbacks, which run in each step of the engine.

All methods are synchronous, and are called from the trio thread.
"""

from collections.abc import Callable, Iterator
from functools import partial
from operator import call

import apsw
import trio

from cluster.core.config import NodeConfig
from cluster.core.machine.corruption import UnreadablePage, find_damage
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import NO_OP, VERSION, VERSION_MIN
from cluster.core.machine.results import Applied
from cluster.core.metrics.registry import NodeMetrics
from cluster.core.node.copied_directory import UNCONFIRMED, UNCONFIRMED_REMEDY, adopt_if_confirmed
from cluster.core.node.stateless_voter import MakeCore
from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.engine import Engine
from cluster.core.raft.membership import Membership
from cluster.core.raft.snapshot import UNCONFIRMED_NOTE
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.raft.transport import Transport
from cluster.core.storage.checkpoint_monitor import CheckpointMonitor
from cluster.core.storage.datadir import DataDir
from cluster.core.storage.disk_space import DiskSpace
from cluster.core.storage.divergence import Divergence
from cluster.core.storage.housekeeping import Housekeeping
from cluster.core.storage.indexing import AppliedLog, EventIndex, IndexView
from cluster.core.storage.storage import Storage
from cluster.core.system.blocking import Blocking
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from pubsub.index.event_query import Filter
from pubsub.log import read_events
from tremula.errors import Stopping
from tremula.events.event import Event
from tremula.events.topics import Pattern
from tremula.runtime.tasks.callback_result import Done

SHARED_TERMS_EVENTS_MIN = 8
SLOW_DISK_S = 0.05  # as in the alert TremulaSlowDisk
LOGGED_FSYNC_S = 1.0
_NOT_OPEN = "the node does not belong to a cluster yet"
_CHECKPOINT_FAILED = "a checkpoint of raft.db failed, so raft.db-wal grows until one succeeds"


class Replica:
    """Exists from the node's start, but has a state only after `open`, once the node belongs to a
    cluster."""

    def __init__(
        self,
        config: NodeConfig,
        directory: DataDir,
        disk_space: DiskSpace,
        blocking: Blocking,
        log: NodeLog,
        metrics: NodeMetrics,
    ) -> None:
        self.name: str = config.node.name
        self.directory = directory
        self._raft_config = config.raft
        self.storage: Storage | None = None
        self.engine: Engine | None = None
        self.index: EventIndex | None = None
        self.divergence = Divergence()
        self.leader_changes = 0
        self.is_stopping = False
        self.on_leader: list[Callable[[], None]] = []  # the leader has changed, or there is none
        self.on_members: Callable[[], None] = lambda: None  # a configuration may have changed
        # After entries were applied; `on_metadata` only if `Machine.changed_metadata`, and first.
        self.on_metadata: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[], None]] = []
        self.on_flush: list[Callable[[], None]] = []  # responses are ready to be sent
        # Each tells whether something waits for the state. If none does, a follower batches.
        self.waiters: list[Callable[[], bool]] = []
        self._disk_space = disk_space
        self._blocking = blocking
        self._log = log
        self._metrics = metrics
        # A new cluster begins at a held version, unless it has `[initial]`, which needs the newest.
        held = config.cluster.hold_entry_version if config.initial is None else 0
        self._founding_version = min(max(held, VERSION_MIN), VERSION) if held else VERSION
        self._checkpoint_error: str | None = None
        self._last_leader: str | None = None
        self._last_members: Membership | None = None
        self._position = (0, 0)  # the applied and the persisted index after the last step

    def open_log(self) -> SqliteLog:
        """Open the Raft log, which a repair of the state needs before `open`."""
        raft_log = SqliteLog.open(self.directory.log_path)
        raft_log.on_checkpoint = self._log_checkpoint
        self.directory.finish_installation(raft_log)
        raft_log.on_truncate = self.directory.marker().lower
        return raft_log

    def open(
        self,
        raft_log: SqliteLog,
        transport: Transport,
        make_core: MakeCore,
    ) -> tuple[Storage, Engine]:
        """Open the state, and create the engine."""
        first, has_space_for = raft_log.first.index, self._disk_space.has_space_for
        # A state that is rebuilt from the log must pass through the versions of its entries.
        is_new = raft_log.last.index <= 1  # an empty log has one placeholder
        self.storage = Storage(
            self.directory,
            self._applied,
            first,
            self._blocking,
            has_space_for,
            self._founding_version if is_new else VERSION_MIN,
        )
        self._disk_space.has_alarm = bool(self.storage.machine.alarms)
        machine = self.storage.machine
        self.storage.is_founding = _has_only_elections(raft_log, machine.applied_index)
        core = make_core(raft_log, machine.applied_index, Membership.decode(machine.members))
        self.storage.on_results = partial(self._respond_early, core)
        driver = RaftDriver(
            core,
            self.storage,
            send=transport.send,
            monotonic=trio.lowlevel.current_clock().current_time,
            observe_fsync=self._observe_fsync,
            observe_apply=self._metrics.apply_seconds.observe,
            on_applied=partial(self._after_apply, self.storage),
            continue_entry=self.storage.continue_entry,
            has_waiters=lambda: any(map(call, self.waiters)),
        )
        self.engine = Engine(
            driver,
            after_step=partial(self._after_step, core, self.storage, transport),
            mark=self.directory.marker().write,
            observe_step=self._metrics.raft_tick_seconds.observe,
        )
        self.storage.disk = driver.disk
        self.storage.checkpoints.log = self._log
        self.storage.pause_apply = self.engine.pause_apply
        return self.storage, self.engine

    def start_index(self) -> EventIndex:
        """Open the event index, and have it follow the applied state."""
        assert self.storage is not None, _NOT_OPEN
        cluster_id = self.directory.identity.cluster_id
        assert cluster_id is not None, _NOT_OPEN
        followed, path = AppliedLog(self.storage), self.directory.index_path
        self.index = EventIndex(path, cluster_id, followed, self._blocking, self._log)
        self.index.may_grow = lambda: not self._disk_space.is_short
        self.on_applied.append(self.index.applied)
        return self.index

    def make_housekeeping(
        self, raft_log: SqliteLog, on_compacted: Callable[[int, int], None]
    ) -> Housekeeping:
        """Return the task that checkpoints the state and compacts the log."""
        assert self.storage is not None, _NOT_OPEN
        assert self.engine is not None, _NOT_OPEN
        return Housekeeping(
            self.storage,
            raft_log,
            self.engine.wake,
            needed_index=self.engine.core.needed_index,
            log_entries_max=self._raft_config.log_entries_max,
            log_bytes_max=self._raft_config.log_bytes_max,
            on_compacted=on_compacted,
            disk_bytes_max=self._disk_space.log_bytes_max,
            state_bytes=lambda: self._disk_space.state_bytes,
        )

    def close(self, raft_log: SqliteLog) -> None:
        """Record how far the Raft log goes, and close all databases."""
        assert self.storage is not None, _NOT_OPEN
        assert self.index is not None, _NOT_OPEN
        self.directory.marker().write(raft_log.persisted_term, raft_log.persisted_index)
        self.index.close()
        self.storage.close()
        raft_log.close()

    @property
    def core(self) -> Core | None:
        return None if self.engine is None else self.engine.core

    @property
    def machine(self) -> Machine:
        """The applied state. Installing a snapshot replaces this object."""
        assert self.storage is not None, _NOT_OPEN
        return self.storage.machine

    def propose(self, operation: bytes, done: Done, is_own: bool = False) -> None:
        """Replicate a packed operation, unless there is no disk space for it. A node that is
        stopping accepts only its own. Hot path."""
        assert self.engine is not None, _NOT_OPEN
        if self.is_stopping and not is_own:
            done(Stopping())
        elif (refusal := self._disk_space.refusal(operation)) is None:
            self.engine.propose(operation, done)
        else:
            done(refusal)

    def open_reader(self) -> apsw.Connection:
        """Open another connection to the applied state, for a long read in a thread."""
        assert self.storage is not None, _NOT_OPEN
        return self.storage.open_reader()

    def open_index(self) -> IndexView:
        """Open the current event index for one query in a thread. The caller closes it."""
        return IndexView([], None) if self.index is None else self.index.open_view()

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Return applied events from a revision on, in order; none at the end of the log."""
        assert self.storage is not None, _NOT_OPEN
        connect = self.storage.connect
        return read_events(self.storage.tail, connect, from_revision, events_max, bytes_max)

    def read_key(
        self, pattern: Pattern, key: str, from_revision: int, events_max: int, bytes_max: int
    ) -> tuple[list[Event], int]:
        """Search the index for the events of a key. Return them, and where to continue."""
        assert self.index is not None, _NOT_OPEN
        machine = self.machine
        page = self.index.find(
            machine.connection, Filter(pattern, key), from_revision, machine.revision,
            limit=events_max, bytes_max=bytes_max,
        )  # fmt: skip
        return page.events, page.next_revision or machine.revision + 1

    def contain_damage(self, error: BaseException) -> bool:
        """Report the damage that a read has met, like a check. Return False for any other error,
        or if the node must stop."""
        assert self.storage is not None, _NOT_OPEN
        assert self.core is not None, _NOT_OPEN
        damage = find_damage(error, self.directory.state_path)
        if damage is None or not self.machine.is_usable:
            return False
        # An unreadable page ends the transaction of its reader, so an open one is not affected.
        if not (isinstance(damage, UnreadablePage) and self.machine.connection.in_transaction):
            self.storage.reapply_uncommitted(self.core.log)
        self.storage.report_damage(damage)
        return True

    def checkpoint_monitors(self) -> list[CheckpointMonitor]:
        """Return those of the open databases that other programs can read."""
        return [each.checkpoints for each in (self.storage, self.index) if each is not None]

    def findings(self) -> Iterator[Finding]:
        """Report to `cluster doctor` an unconfirmed copy, a slow disk, and failing checkpoints."""
        if self.storage is not None and (seconds := self.storage.disk.median_s) >= SLOW_DISK_S:
            text = f"the disk is slow: an fsync of the Raft log takes {seconds * 1000:.0f} ms"
            remedy = "Move the data directory to a faster disk, or other programs off this one."
            yield Finding("fsync", "warning", text, remedy)
        if self.directory.is_copy:
            yield Finding("state", "warning", UNCONFIRMED, UNCONFIRMED_REMEDY)
        if self._checkpoint_error is not None:
            text = f"{_CHECKPOINT_FAILED}: {self._checkpoint_error}"
            yield Finding("disk", "problem", text, "Check the disk and the kernel's log.")
        for monitor in self.checkpoint_monitors():
            yield from monitor.findings()

    def _observe_fsync(self, seconds: float) -> None:
        self._metrics.raft_fsync_seconds.observe(seconds)
        if seconds >= LOGGED_FSYNC_S:
            self._log.warning("slow fsync: check the disk", took_ms=round(seconds * 1000))

    def _log_checkpoint(self, error: str | None) -> None:
        self._checkpoint_error = error
        if error is None:
            self._log.info("checkpoints of raft.db work again")
        else:
            self._log.error(_CHECKPOINT_FAILED, reason=error)

    def _respond_early(self, core: Core, index: int, term: int, results: list[object]) -> None:
        """Respond while a committed entry is still being stored. No request is read until it is,
        and after a crash it is applied again with the same results. Hot path."""
        if index == core.commit_index:  # the responses to earlier entries share its write
            core.proposals.applied(index, term, results)
            for callback in self.on_flush:
                callback()

    def _applied(self, applied: Applied) -> None:
        self._metrics.entry_operations.observe(applied.operations)
        batch, terms = applied.batch, applied.shared_terms
        # The index reads small entries faster, many at a time, than it follows each.
        if batch is not None and batch.count >= SHARED_TERMS_EVENTS_MIN and terms and self.index:
            self.index.record_shared_terms(batch.first_revision, batch.count, terms)

    def _after_apply(self, storage: Storage) -> None:
        """Notify the components that the applied entries concern. Hot path."""
        machine = storage.machine
        if machine.changed_metadata:
            self._disk_space.has_alarm = bool(machine.alarms)
            self._last_members = None
            for callback in self.on_metadata:
                callback()
        for callback in self.on_applied:
            callback()
        machine.changed_metadata = False
        while machine.warnings:
            message, fields = machine.warnings.popleft()
            self._log.warning(message, **fields)

    def _after_step(self, core: Core, storage: Storage, transport: Transport) -> None:
        """Send the remaining responses, and write the state last. Hot path."""
        if core.leader != self._last_leader:
            self._leader_changed(core)
        adopt_if_confirmed(self.directory, core, self._log)
        if core.members is not self._last_members:
            self._last_members = core.members
            self.on_members()
        for callback in self.on_flush:
            callback()
        if storage.machine.deferred.by_revision:
            assert self.engine is not None, _NOT_OPEN
            self.engine.wake()
        # A client that just got its response may send the next request soon. So a leader writes
        # the state while its followers write new entries, just after it has written them itself.
        applied, persisted = self._position
        self._position = (core.applied_index, core.log.persisted_index)
        has_responded = applied != core.applied_index and persisted == core.log.persisted_index
        if not (has_responded and core.is_leader):
            storage.commit_if_due()
            if core.applied_index >= self.divergence.next_index:
                self._compare_digests(core, transport)

    def _compare_digests(self, core: Core, transport: Transport) -> None:
        digests = self.machine.digests
        due = self.divergence.due(self.machine.applied_index, digests)
        if due is not None:
            index, digest = due
            message = {"type": "digest", "index": index, "digest": digest}
            is_confirmed = core.log.get_meta(UNCONFIRMED_NOTE) is None
            for member in core.members.members:
                if member.name != self.name and is_confirmed:
                    transport.send(member.name, message)
            self.divergence.check(digests, core.members.voters, core.members.quorum)

    def _leader_changed(self, core: Core) -> None:
        self._log.term = core.term
        if core.leader is not None:
            self.leader_changes += 1
            self._log.info("leader", leader=core.leader, term=core.term)
        else:
            self._log.info("no leader", last=self._last_leader)
        self._last_leader, self._last_members = core.leader, None
        for callback in self.on_leader:
            callback()


def _has_only_elections(log: SqliteLog, last_index: int) -> bool:
    """Return whether each entry of the cluster up to `last_index` is the first of a term."""
    entries = map(log.get, range(2, last_index + 1))  # the first is a placeholder
    return all(entry is not None and entry.command[:1] == bytes([NO_OP]) for entry in entries)
