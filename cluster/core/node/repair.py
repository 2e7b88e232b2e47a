"""Replace a damaged state with a snapshot (docs/adr/0086-comparing-and-repairing-states.md).

A node discards its state by marking its directory and starting again. Before it opens the state, it
asks the leader for a *confirmed* snapshot: one that equals the state of a quorum, or of all intact
voters. Meanwhile it serves no clients, but keeps voting and storing entries (stateless_voter.py).

`explain` decides whether the error that stopped the node means damage, and marks the directory. At
the next start, `run` broadcasts reports of the damage until a snapshot has arrived, installs that,
and removes the mark. The leader's side is in repair_scheduler.py.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple

import apsw
import trio

from cluster.core.machine import corruption, state
from cluster.core.machine.corruption import SYMPTOMS, CorruptState
from cluster.core.members.peering import Peering
from cluster.core.node import stateless_voter
from cluster.core.node.copied_directory import adopt_if_confirmed
from cluster.core.raft.log import LogEntry, StorageFailed
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import ChunkReceiver, SnapshotSink, install, is_covered, reply_to
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage import repairs
from cluster.core.storage.damaged_peers import REPORT_EVERY_S, DamagedPeers, DamageReport
from cluster.core.storage.datadir import DAMAGED, DataDir
from cluster.core.storage.disk_space import DiskSpace
from cluster.core.storage.snapshot_files import FileSink
from cluster.core.system.findings import Finding, format_seconds
from cluster.core.system.logs import NodeLog
from pubsub.log import MalformedBatch
from tremula.runtime.tasks.callables import errors_in

LOG_WAITING_EVERY_S: Final = 30.0
RUNBOOK: Final = "cluster docs runbooks/damaged-state"
_WAITING: Final = "waiting for a majority that runs this release and agrees on the state"


class RepairDue(CorruptState):
    """The directory is marked as damaged. Start the node again, and it repairs itself."""


class _Received(NamedTuple):
    """A complete snapshot."""

    sender: str
    last_chunk: Message
    sink: SnapshotSink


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
        self._received: _Received | None = None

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
        if damage is None:
            damage = self._find_cause(error)
        if damage is None or not self._peering.knows_other_nodes:
            return damage
        try:
            repairs.mark_damaged(self._directory.path, damage.detail)
        except OSError:
            return damage
        self._log.error("the state is damaged: stopped serving", damage=damage.detail)
        return RepairDue(damage.path, damage.detail)

    def _find_cause(self, error: Exception) -> CorruptState | None:
        """Return the damage that explains an unexpected error.

        A malformed event explains only the failure to read it. All nodes may have it, and then
        none could be repaired.
        """
        path = self._directory.state_path
        for each in errors_in(error):
            if isinstance(each, MalformedBatch):
                return CorruptState(str(path), str(each))
        symptoms = [each for each in errors_in(error) if isinstance(each, SYMPTOMS)]
        if not symptoms:
            return None
        self._log.warning("checking the state after an unexpected error", error=repr(symptoms[0]))
        try:
            if path.exists():
                with state.connected(path) as connection:
                    state.verify(connection)
        except CorruptState as damage:
            return damage
        except StorageFailed, OSError, apsw.Error:
            pass  # the first error is the one to report
        return None

    async def run(self, log: SqliteLog, make_core: stateless_voter.MakeCore) -> None:
        """Wait until the state is repaired, if it is damaged. Raises CorruptState without peers."""
        if self.damage is None:
            return
        peering = self._peering
        if not peering.knows_other_nodes:
            mark = self._directory.path / DAMAGED
            raise CorruptState(str(self._directory.state_path), f"{self.damage}, says {mark}")
        with closing(self._chunks):
            sender, chunk, sink = await self._vote_until_received(log, make_core)
        install(log, sink, chunk, lambda: _continue_log_at(log, chunk))
        self.repaired = repairs.Repaired(self._wall_ms(), self.damage, sender)
        repairs.mark_repaired(self._directory.path, self.repaired)
        self._log.warning("repaired the state", source=sender, index=chunk["index"])
        self.damage = None
        peering.transport.send(sender, reply_to(chunk, 0, chunk["index"]))

    async def _vote_until_received(
        self, log: SqliteLog, make_core: stateless_voter.MakeCore
    ) -> _Received:
        peering, peers = self._peering, DamagedPeers()
        index_min: int | None = log.first.index  # the state must not end before the log begins
        if len(self.recent()) >= repairs.RECENT_REPAIRS_MAX:
            index_min = None
            count = repairs.RECENT_REPAIRS_MAX
            self._status = f"it was repaired {count} times in a day, so check its disk"

        def after_step() -> None:
            adopt_if_confirmed(self._directory, engine.core, self._log)
            peering.sync_members()

        def greet(name: str) -> None:
            """Report before the first acknowledgement, or the peer takes this node for intact."""
            if problem := self.problem():
                peering.transport.send(name, DamageReport(problem, index_min).encode())

        engine = peering.engine = stateless_voter.make_engine(
            self._directory,
            log,
            make_core,
            send=peering.transport.send,
            receive_chunk=partial(self._receive, index_min),
            after_step=after_step,
        )
        peering.handlers["repair"] = peers.receive
        peering.on_link_up = greet
        peering.on_link_down = peers.link_down
        peering.sync_members()
        peering.transport.redial()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(engine.run)
            nursery.start_soon(self._report, index_min)
            while self._received is None:
                peers.hand_over(engine.core, is_serving=False)
                await trio.sleep(engine.core.timing.heartbeat)
            nursery.cancel_scope.cancel()
        peering.engine = None
        return self._received

    async def _report(self, index_min: int | None) -> None:
        """Keep the peers informed. Without `index_min`, they send no snapshot."""
        log_at = trio.current_time()
        while problem := self.problem():
            self._peering.transport.broadcast(DamageReport(problem, index_min).encode())
            if trio.current_time() >= log_at:
                log_at += LOG_WAITING_EVERY_S
                self._log.error("not serving", problem=problem, runbook=RUNBOOK)
            await trio.sleep(REPORT_EVERY_S)

    def _receive(self, index_min: int | None, sender: str, chunk: Message) -> None:
        is_wanted = index_min is not None and chunk["index"] >= index_min
        if not is_wanted or not chunk.get("confirmed") or self._received is not None:
            return
        self._status = f"receiving a snapshot from {sender}"
        offset, sink = self._chunks.receive(sender, chunk)
        if sink is None:
            self._peering.transport.send(sender, reply_to(chunk, offset, None))
        else:
            self._received = _Received(sender, chunk, sink)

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
        repairs.replace_state(directory)


def _continue_log_at(log: SqliteLog, chunk: Message) -> None:
    """Keep a log that contains the snapshot's last entry. Any other has no later entry that can be
    committed, and restarts there as after every snapshot (Raft Fig. 13)."""
    if not is_covered(log, chunk):
        log.reset(LogEntry(b"", chunk["index"], chunk["log_term"]))
    if log.term < chunk["log_term"]:
        log.set_term(chunk["log_term"], None)
