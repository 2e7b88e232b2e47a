"""Apply the invariants to whole nodes: check each message sent, and the state after each tick.

The observer wraps public hooks of a production node (`on_flush`, the transport's `send`, the log's
`truncate`) and reads attributes. It draws no random numbers and writes nothing, so it does not
change the run. A violation is raised where it is found, which stops that node, and is also recorded
for `raise_violation`.

A machine calls `watch` for each node process that it starts. After each *tick* (one step of the
node's Raft loop), `check` passes the node to `Invariants` for Raft's rules and to `CursorChecker`
for those of consumer groups. It also compares the digest of the state with that of the other nodes.
All applied entries and events are copied to the `archive`, which the workloads read.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import apsw
import trio

from cluster.core.members.administration import Request
from cluster.core.node.node import Node
from cluster.core.raft.core import Core
from cluster.core.raft.log import Change, LogEntry
from cluster.core.raft.messages import Message
from cluster.core.raft.proposals import Done
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DirectoryIdentity
from cluster.core.storage.storage import Storage
from pubsub.log import Batch
from simulation.invariants import Invariants
from simulation.node import apply_cost
from simulation.node.archive import Archive
from simulation.node.cursors import CursorChecker
from simulation.node.determinism import VirtualLock
from simulation.node.machine import Machine
from simulation.responses import Responses
from simulation.true_time import EPOCH_MS, TrueTime
from simulation.violation import Violation
from tremula.errors import TremulaError


class LogDisk:
    """Implements `Disk` with what a node's log claims to have persisted, also after the node has
    died. The claim is verified at the disk after each commit, and again after a restart."""

    def __init__(self, log: SqliteLog) -> None:
        self.log = log

    @property
    def term(self) -> int:
        return self.log.persisted_term

    @property
    def last_index(self) -> int:
        return self.log.persisted_index

    def holds(self, index: int, term: int) -> bool:
        log = self.log
        if index < log.first.index:
            return True
        entry = log.get(index)
        return index <= log.persisted_index and entry is not None and entry.term == term


class PersistedState(NamedTuple):
    """What a data directory had certainly persisted."""

    term: int
    last_index: int
    last_term: int


class ObservedProcess:
    """Implements `ObservedNode`: one process of a node, and its last observed state."""

    def __init__(self, machine: Machine, node: Node) -> None:
        self.name = machine.name
        self.node = node
        self.machine = machine
        self.term = self.committed = self.applied = 0
        self.end: object = None  # the last entry of its log
        self.persisted = 0
        self.was_leader = False

    @property
    def uid(self) -> str:
        return self.node.uid

    @property
    def core(self) -> Core | None:
        return self.node.peering.core  # also while it votes without a state

    @property
    def skew_ms(self) -> int:
        return self.machine.clock_off_ms + self.machine.true_time.off_ms

    @property
    def is_current(self) -> bool:
        """Whether the process is alive and its actions have an effect."""
        return self.machine.node is self.node and self.machine.is_connected


class Observer:
    """Watches all machines of a run."""

    def __init__(
        self, founders: list[str], note: Callable[[str, str], None], host_time: Callable[[], float]
    ) -> None:
        self.violation: Violation | None = None  # the first
        self._disks: dict[str, LogDisk] = {}  # by uid
        self._persisted: dict[str, PersistedState] = {}  # by uid
        self._processes: dict[str, ObservedProcess] = {}  # by name, the newest
        self.digests: dict[int, bytes] = {}  # of the state, by log index
        self._cursors = CursorChecker()
        self.true_time = TrueTime()
        self.archive = Archive(lambda: trio.current_time() + self.true_time.slept_ms / 1000)
        self.identity: DirectoryIdentity | None = None  # of the first node that opened its state
        self._founders = dict.fromkeys(founders, "")  # the uid of each one's first directory
        # An fsync that `heal` or a crash cuts short may have left entries with its end time.
        self.invariants = Invariants(
            self._disks, self._founders, host_time, EPOCH_MS, note, self.true_time
        )
        self.responses = Responses(self.invariants)

    def watch(self, machine: Machine) -> None:
        """Observe a new process. Call this after `machine.node` is created and before it runs."""
        node = machine.node
        assert node is not None, "the node is created first"
        process = self._processes[machine.name] = ObservedProcess(machine, node)
        send = node.transport.send

        def watched_send(to: str, message: Message) -> None:
            self._check_send(process, to, message)
            send(to, message)

        read_index = node.read_index

        def watched_read_index(done: Callable[[TremulaError | None], None]) -> None:
            read_index(partial(self._check_read, process, self.invariants.committed_index, done))

        redial = node.transport.redial

        def watched_redial() -> None:  # called once the log is open, before the first tick
            if node.repair.damage is not None:
                redial()
                return
            process.committed = 0  # a repair ends with a new core
            self.identity = self.identity or node.directory.identity
            if self._founders.get(machine.name) == "":
                self._founders[machine.name] = node.uid
            if node.repair.repaired is not None and machine.disk.write_fault is None:
                machine.is_damaged = False
            self._watch_requests(process)
            self._watch_events(node)
            assert node.storage is not None, "its state is open by then"
            _simulate_locks(node.storage, machine)
            apply_cost.count(node.storage, machine.charge_time, self._recording_violations)
            self.check(machine)
            redial()

        def watched_fault(request: str, error: Exception) -> None:
            # a node survives a bug in a request, but the run fails
            with self._recording_violations():
                raise Violation(f"a bug failed the request {request}: {error!r}") from error

        node.report_fault = watched_fault  # type: ignore[method-assign]
        node.transport.send = watched_send  # type: ignore[method-assign]
        node.transport.redial = watched_redial  # type: ignore[method-assign]
        node.read_index = watched_read_index  # type: ignore[method-assign]
        node.on_flush.append(lambda: self.check(machine))

    def _watch_requests(self, process: ObservedProcess) -> None:
        administration = process.node.peering.administration
        assert process.core is not None, "it belongs to a cluster by then"
        assert administration is not None, "it belongs to a cluster by then"
        self.responses.watch(process.core, lambda: process.is_current)
        send = administration.request

        def watched_request(
            request: Request,
            name: str | None,
            address: str,
            done: Done,
            expected_members: list[str] | None = None,
        ) -> None:
            what = f"the request to {request} at {process.name}"
            respond = self.responses.track(what, lambda: process.is_current, done)
            send(request, name, address, respond, expected_members)

        administration.request = watched_request  # type: ignore[method-assign]

    def _watch_events(self, node: Node) -> None:
        assert node.storage is not None, "its state is open by then"
        tail = node.storage.tail
        append = tail.append

        def watched_append(batch: Batch) -> None:
            self.archive.record(batch)
            append(batch)

        apply = node.storage.apply

        def watched_apply(index: int, term: int, command: bytes) -> list[object]:
            results = apply(index, term, command)
            self.archive.commands.setdefault(index, (term, command))
            self.archive.results.setdefault(index, results)
            self.archive.applied_s.setdefault(index, trio.current_time())
            return results

        tail.append = watched_append  # type: ignore[method-assign]
        node.storage.apply = watched_apply  # type: ignore[method-assign]

    def check(self, machine: Machine) -> None:
        """Check a machine's state. This is a hot path, and is cheap if nothing has changed."""
        process = self._processes[machine.name]
        core = process.core
        if core is None or not process.is_current:
            return
        log = core.log
        if (
            log.last is process.end
            and log.persisted_index == process.persisted
            and core.applied_index == process.applied
            and core.commit_index == process.committed
            and core.term == process.term
            and core.is_leader == process.was_leader
        ):
            return
        with self._recording_violations():
            self._check_core(process, core)

    def check_final(self) -> None:
        """Check at the end that nodes at the same index have equal tables, row by row."""
        self.raise_violation()
        rows: dict[int, tuple[str, dict[str, str]]] = {}  # applied index -> node, its tables
        for process in self._processes.values():
            if process.node.core is None or not process.is_current:
                continue
            if not process.machine.is_damaged and (problem := process.node.comparisons.problem):
                raise Violation(f"a false alarm on {process.name}: {problem}")
            machine = process.node.machine
            machine.commit()  # some rows are written once for many entries
            found = digest_tables(machine.connection)
            name, known = rows.setdefault(machine.applied_index, (process.name, found))
            if known != found:
                raise Violation(
                    f"the tables of {name} and {process.name} differ at {machine.applied_index}"
                )

    def raise_violation(self) -> None:
        """Raise the first violation, if any. Raising it inside a node only killed that node."""
        if self.violation is not None:
            raise self.violation

    # --- one node ---

    def _check_send(self, process: ObservedProcess, to: str, message: Message) -> None:
        core = process.core
        if core is None or not process.is_current:
            return
        with self._recording_violations():
            self._check_recovered_log(process, core)
            self.invariants.check_send(process, to, message)
        if process.node.storage is None:  # it has no `on_flush`
            self.check(process.machine)

    def _check_read(
        self,
        process: ObservedProcess,
        committed: int,
        done: Callable[[TremulaError | None], None],
        error: TremulaError | None,
    ) -> None:
        """Check that a read sees everything that was `committed` when it was requested (§8)."""
        core = process.core
        if error is None and core is not None and process.is_current:
            with self._recording_violations():
                if core.applied_index < committed:
                    raise Violation(
                        f"{process.name} serves a read at {core.applied_index}, "
                        f"{committed} was committed when the read began"
                    )
        done(error)

    @contextmanager
    def _recording_violations(self) -> Iterator[None]:
        try:
            yield
        except Violation as violation:
            self.violation = self.violation or violation
            raise

    def _check_recovered_log(self, process: ObservedProcess, core: Core) -> None:
        """Check a process's log in its first tick, when it is what the previous process left on
        disk."""
        known = self._disks.get(process.uid)
        if known is None or known.log is not core.log:
            assert isinstance(core.log, SqliteLog), "production keeps its log in SQLite"
            self._disks[process.uid] = LogDisk(core.log)
            process.term = core.log.persisted_term
            self._watch_log(process, core.log)
            kept = self._persisted.get(process.uid)
            if kept is not None:
                self.invariants.check_restart(process, *kept)

    def _watch_log(self, process: ObservedProcess, log: SqliteLog) -> None:
        truncate, reset = log.truncate, log.reset

        def check_removal_from(index: int) -> None:
            if process.is_current:
                removed = log.slice(index, max(log.persisted_index + 1 - index, 0), 1 << 62)
                with self._recording_violations():
                    self.invariants.check_truncation(process, removed)

        def watched_truncate(index: int) -> None:
            check_removal_from(index)
            truncate(index)

        def watched_reset(base: LogEntry) -> None:
            check_removal_from(base.index + 1)
            reset(base)

        append, store, finish_commit = log.append, log._store, log.finish_commit

        def watched_append(entry: LogEntry) -> None:
            if process.is_current:
                with self._recording_violations():
                    self.invariants.check_before_append(process, entry)
            append(entry)

        def watched_store(changes: list[Change]) -> None:
            # A leader must not count its own copy before this.
            core = process.core
            leader = core if core is not None and core.is_leader and process.is_current else None
            if leader is not None and leader.commit_index > self.invariants.committed_index:
                with self._recording_violations():
                    self.invariants.check_commit_advance(process)
            store(changes)
            check_synced()

        def watched_finish_commit() -> None:
            if log.running_commit is not None:
                finish_commit()
                check_synced()

        def check_synced() -> None:
            if process.is_current and process.machine.disk.has_unsynced_writes("data/raft.db-wal"):
                with self._recording_violations():
                    raise Violation(f"{process.name} has not synced a commit of its log")

        log._storing = VirtualLock(process.machine.charge_time)  # type: ignore[assignment]
        log.finish_commit = watched_finish_commit  # type: ignore[method-assign]
        log.append = watched_append  # type: ignore[method-assign]
        log._store = watched_store  # type: ignore[method-assign]
        log.truncate = watched_truncate  # type: ignore[method-assign]
        log.reset = watched_reset  # type: ignore[method-assign]

    def _check_core(self, process: ObservedProcess, core: Core) -> None:
        invariants = self.invariants
        self._check_recovered_log(process, core)
        if core.term < process.term or core.commit_index < process.committed:
            raise Violation(f"{process.name} went back in its term or its commit index")
        if core.is_leader:
            invariants.check_leader(process)
        invariants.check_append(process)
        if core.is_leader and core.commit_index > invariants.committed_index:
            invariants.check_commit_advance(process)
        if core.applied_index != process.applied and process.node.storage is not None:
            self._check_applied(process, core)
        process.term, process.committed, process.was_leader = (
            core.term,
            core.commit_index,
            core.is_leader,
        )
        log = self._disks[process.uid].log
        process.end, process.persisted = log.last, log.persisted_index
        last = log.get(log.persisted_index)
        if not log.dirty and log.running_commit is None and last is not None:
            self._persisted[process.uid] = PersistedState(log.persisted_term, last.index, last.term)

    def _check_applied(self, process: ObservedProcess, core: Core) -> None:
        """Check the entries applied in this tick, or the snapshot that was installed."""
        machine = process.node.machine
        before, index = process.applied, core.applied_index
        if index < before or index != machine.applied_index:
            raise Violation(
                f"{process.name} applied {machine.applied_index}, {index}, then {before}"
            )
        process.applied = index
        # a new process has applied what its state held, and anything of its first tick
        first = max(before or self._cursors.index, core.log.first.index) + 1
        entries = core.log.slice(first, index + 1 - first, 1 << 62)
        for entry in entries:
            self.invariants.check_apply(process, entry)
        for at in range(before + 1 if before else min(machine.digests), index + 1):
            digest = machine.digests.get(at)
            if digest is not None and self.digests.setdefault(at, digest) != digest:
                raise Violation(f"the state of {process.name} differs from another's at {at}")
        if index > self._cursors.index:
            self._cursors.advance(
                index, [e for e in entries if e.index > self._cursors.index], machine.connection
            )
        self.invariants.check_clocks(process, machine.wall_ms, machine.elapsed_ms)


def digest_tables(connection: apsw.Connection) -> dict[str, str]:
    """Hash every table except `meta`, whose row is written with the next transaction."""
    digests = {}
    tables = connection.execute(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name != 'meta'"
        " AND name NOT LIKE 'sqlite_%' ORDER BY name"
    ).fetchall()
    for (table,) in tables:
        digest = blake2b(digest_size=16)
        for row in connection.execute(f"SELECT * FROM {table}"):
            digest.update(repr(row).encode())
        digests[str(table)] = digest.hexdigest()
    return digests


def _simulate_locks(storage: Storage, machine: Machine) -> None:
    """Have a thread hold the state's lock, and SQLite's for checkpoints, until it ends."""
    lock = VirtualLock(machine.charge_time)
    checkpoint = storage.checkpoint

    async def checkpoint_unless_busy() -> int | None:
        durable_index = await checkpoint()
        ran_in_thread = storage.disk.is_slow
        return durable_index if ran_in_thread or lock.acquire(blocking=False) else None

    storage._lock = lock  # type: ignore[assignment]
    storage.checkpoint = checkpoint_unless_busy  # type: ignore[method-assign]
