"""Replace a damaged state with a snapshot (docs/adr/0086-comparing-and-repairing-states.md).

A node that finds damage marks its directory and starts again. Before it opens the state, it asks
its peers for a snapshot that a majority has confirmed. Until then it takes no part in Raft, like a
node that is down, so its log, term and vote stay as they are.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple

import apsw
import msgpack
import trio

from cluster.core.machine import corruption, state
from cluster.core.machine.corruption import CorruptState
from cluster.core.members.peering import Peering
from cluster.core.raft.engine import Engine
from cluster.core.raft.log import LogEntry, StorageFailed
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import ChunkReceiver, SnapshotSink, install, is_covered, reply_to
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage import repairs
from cluster.core.storage.comparison import Comparisons
from cluster.core.storage.datadir import DAMAGED, DataDir, replace_database
from cluster.core.storage.disk_space import DiskSpace
from cluster.core.storage.storage import FileSink
from cluster.core.system.findings import Finding, format_seconds
from cluster.core.system.logs import NodeLog
from tremula.runtime.tasks.callables import errors_in

REQUEST_EVERY_S: Final = 0.5
REQUEST_EXPIRES_S: Final = 5.0
LOG_WAITING_EVERY_S: Final = 30.0
RETRY_S_FIRST, RETRY_S_MAX = 2.0, 300.0  # between two snapshots for one node; each reads everything
RUNBOOK: Final = "cluster docs runbooks/damaged-state"
_WAITING: Final = "waiting for a majority that runs this release and agrees on the state"
_SYMPTOMS: Final = (
    apsw.Error, msgpack.UnpackException, ArithmeticError, AssertionError, AttributeError,
    LookupError, TypeError, ValueError,
)  # fmt: skip
"""What code raises if it reads rows that make no sense. A bug raises the same."""


class RepairDue(CorruptState):
    """The directory is marked as damaged. Start the node again, and it repairs itself."""


class Repair:
    """The damaged node's side."""

    def __init__(
        self,
        directory: DataDir,
        peering: Peering,
        disk_space: DiskSpace,
        wall_ms: Callable[[], int],
        log: NodeLog,
    ) -> None:
        self.damage = repairs.find_damage(directory.path)
        self.repaired: repairs.Repaired | None = None  # by this process
        self._directory = directory
        self._peering = peering
        self._disk_space = disk_space
        self._wall_ms = wall_ms
        self._log = log
        self._status = _WAITING
        self._chunks = ChunkReceiver(self._open_sink)
        self._keeps_old_state = True
        self._is_done = trio.Event()

    def problem(self) -> str | None:
        """Return why the node does not serve, while its state is damaged."""
        return self.damage and f"the state is damaged ({self.damage}): {self._status}"

    def recent(self) -> list[repairs.Repaired]:
        return repairs.recent(self._directory.path, self._wall_ms())

    def findings(self) -> Iterator[Finding]:
        """Report the repairs of the last day."""
        for each in self.recent():
            age = format_seconds(max(0, self._wall_ms() - each.wall_ms) / 1000)
            detail = f"its state was repaired from {each.source} {age} ago: {each.damage}"
            yield Finding("damage", "warning", detail, "Check the machine's disk and memory.")

    def explain(self, error: Exception) -> CorruptState | None:
        """Return what to raise for the error that stopped the node, if the state is damaged.

        That is RepairDue if the node has peers. Blocks, and may read the whole state.
        """
        if self.damage is not None:
            return None  # the state was not open
        damage = corruption.find_damage(error, self._directory.state_path)
        if damage is None and any(isinstance(each, _SYMPTOMS) for each in errors_in(error)):
            damage = self._verify()
        if damage is None or not self._peering.knows_other_nodes:
            return damage
        try:
            repairs.mark_damaged(self._directory.path, damage.detail)
        except OSError:
            return damage
        self._log.error("the state is damaged: stopped serving", damage=damage.detail)
        return RepairDue(damage.path, damage.detail)

    def _verify(self) -> CorruptState | None:
        path = self._directory.state_path
        try:
            if path.exists():
                with state.connected(path) as connection:
                    state.verify(connection)
        except CorruptState as damage:
            return damage
        except (StorageFailed, OSError, apsw.Error):
            pass  # the first error is the one to report
        return None

    async def run(self, log: SqliteLog) -> None:
        """Wait until the state is repaired, if it is damaged. Raises CorruptState without peers."""
        if self.damage is None:
            return
        peering = self._peering
        if not peering.knows_other_nodes:
            mark = self._directory.path / DAMAGED
            raise CorruptState(str(self._directory.state_path), f"{self.damage}, says {mark}")
        peering.dial_known_nodes()
        is_wanted = len(self.recent()) < repairs.RECENT_REPAIRS_MAX
        if is_wanted:
            peering.handlers["snapshot_chunk"] = partial(self._receive, log)
        else:
            count = repairs.RECENT_REPAIRS_MAX
            self._status = f"it was repaired {count} times in a day, so check its disk"
        with closing(self._chunks):
            try:
                await self._request(log.first.index if is_wanted else None)
            finally:
                peering.handlers.pop("snapshot_chunk", None)

    async def _request(self, index_min: int | None) -> None:
        """Keep the peers informed. Without `index_min`, they send no snapshot."""
        log_at = trio.current_time()
        while not self._is_done.is_set():
            message = {"type": "repair", "problem": self.problem(), "index_min": index_min}
            self._peering.transport.broadcast(message)
            if trio.current_time() >= log_at:
                log_at += LOG_WAITING_EVERY_S
                self._log.error("not serving", problem=self.problem(), runbook=RUNBOOK)
            with trio.move_on_after(REQUEST_EVERY_S):
                await self._is_done.wait()

    def _receive(self, log: SqliteLog, sender: str, chunk: Message) -> None:
        # The state must not end before the log begins.
        if self.damage is None or not chunk.get("confirmed") or chunk["index"] < log.first.index:
            return
        self._status = f"receiving a snapshot from {sender}"
        offset, sink = self._chunks.receive(sender, chunk)
        if sink is not None:
            install(log, sink, chunk, lambda: _continue_log_at(log, chunk))
            self.repaired = repairs.Repaired(self._wall_ms(), self.damage, sender)
            repairs.mark_repaired(self._directory.path, self.repaired)
            self._log.warning("repaired the state", source=sender, index=chunk["index"])
            self.damage = None
            self._is_done.set()
        installed = None if sink is None else chunk["index"]
        self._peering.transport.send(sender, reply_to(chunk, offset, installed))

    def _open_sink(self) -> SnapshotSink:
        """Make space for a snapshot. It is confirmed, so the old state is expendable."""
        directory = self._directory
        repairs.remove_kept_state(directory.path)
        self._disk_space.measure_disk()
        with suppress(FileNotFoundError):
            if not self._disk_space.has_space_for(directory.state_path.stat().st_size):
                self._keeps_old_state = False
                os.truncate(directory.state_path, 0)
        return FileSink(directory.incoming_path, self._replace_state)

    def _replace_state(self) -> None:
        directory = self._directory
        if self._keeps_old_state:
            repairs.keep_damaged_state(directory.path)
        for suffix in ("", "-wal", "-shm"):  # the event index was built from the damaged state
            directory.path.joinpath(directory.index_path.name + suffix).unlink(missing_ok=True)
        replace_database(directory.incoming_path, directory.state_path)


def _continue_log_at(log: SqliteLog, chunk: Message) -> None:
    """Keep a log that contains the snapshot's last entry. Any other has no later entry that can be
    committed, and restarts there as after every snapshot (Raft Fig. 13)."""
    if not is_covered(log, chunk):
        log.reset(LogEntry(b"", chunk["index"], chunk["log_term"]))
    if log.term < chunk["log_term"]:
        log.set_term(chunk["log_term"], None)


class _Request(NamedTuple):
    problem: str
    heard_at: float
    retry_at: float
    retry_s: float


class DamagedPeers:
    """The healthy nodes' side: all report a damaged peer, and the leader sends it a snapshot."""

    def __init__(self, engine: Engine, comparisons: Comparisons) -> None:
        self._engine = engine
        self._comparisons = comparisons
        self._requests: dict[str, _Request] = {}

    def findings(self) -> Iterator[Finding]:
        """Report the peers that are waiting for a repair, because their client ports are closed."""
        for name in self._requests:
            if request := self._current(name):
                remedy = "It repairs itself. If this message stays, follow the runbook."
                yield Finding("damage", "problem", f"{name}: {request.problem}", remedy)

    def _current(self, name: str) -> _Request | None:
        request = self._requests.get(name)
        if request is None or trio.current_time() > request.heard_at + REQUEST_EXPIRES_S:
            return None
        return request

    def link_down(self, name: str) -> None:
        """A repaired node reconnects, and one that is still damaged repeats its request."""
        self._requests.pop(name, None)

    def receive(self, sender: str, message: Message) -> None:
        """Handle a `repair` message."""
        now, snapshots = trio.current_time(), self._engine.snapshots
        request = self._current(sender) or _Request("", now, now, RETRY_S_FIRST)
        request = request._replace(problem=message["problem"], heard_at=now)
        is_due = now >= request.retry_at and not snapshots.is_repairing(sender)
        if is_due and self._can_repair(sender, message["index_min"]):
            retry_s = min(2 * request.retry_s, RETRY_S_MAX)
            request = request._replace(retry_at=now + request.retry_s, retry_s=retry_s)
            snapshots.repair(sender)
        self._requests[sender] = request

    def _can_repair(self, name: str, index_min: int | None) -> bool:
        core = self._engine.core
        if index_min is None or name not in core.progress() or core.applied_index < index_min:
            return False
        return core.members.is_quorum(set(self._comparisons.witnesses()) - {name})
