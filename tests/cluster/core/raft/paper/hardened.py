"""A `Laboratory` for the production `Core` and `RaftDriver`, with a simulated log and a toy state.

Every message makes a round trip through msgpack, and each delivery is one driver step. A crash is a
power loss: anything not committed to the log or checkpointed is lost.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import msgpack

from cluster.core.machine import operations
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.consensus import RaftTiming
from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.membership import Member, Membership
from cluster.core.raft.snapshot import SnapshotSource
from simulation.core.disk import DurableLog, SimulatedLog
from simulation.core.toy import ToyState
from tests.cluster.core.raft.paper.laboratory import Crashed, Entry, Laboratory, Outcome, Request
from tremula.errors import DefiniteError

EPOCH_MS = 1_700_000_000_000
SnapshotReady = Callable[[SnapshotSource | None], None]


class LongestTimeout(Random):
    """Always picks the longest election timeout, so that the schedule chooses the candidate."""

    def uniform(self, a: float, b: float) -> float:
        return b


class RecordingState(ToyState):
    """Records every write that it ever applied, and delays snapshots while `busy` is set."""

    def __init__(self, members: Membership) -> None:
        super().__init__(members)
        # As in a new cluster. Otherwise a leader's writes wait until its first entry is applied.
        self.rows.entry_version = self.synced.entry_version = operations.VERSION
        self.ever_applied: list[str] = []
        self.busy = False
        self._pending_snapshots: list[SnapshotReady] = []

    def apply(self, index: int, term: int, command: bytes) -> list[object]:
        self.ever_applied += _labels(command)
        return super().apply(index, term, command)

    def create_snapshot(self, ready: SnapshotReady) -> None:
        if self.busy:
            self._pending_snapshots.append(ready)
        else:
            super().create_snapshot(ready)

    def finish_snapshots(self) -> None:
        self.busy = False
        callbacks, self._pending_snapshots = self._pending_snapshots, []
        for ready in callbacks:
            super().create_snapshot(ready)


class HardenedLaboratory(Laboratory):
    """Runs `Core` with its default timing. Each write is a separate entry, as with stock."""

    def __init__(self, names: Iterable[str], core_class: type[Core] = Core) -> None:
        super().__init__(names)
        self._core_class = core_class
        self._timing = RaftTiming()
        self.heartbeat_s = self._timing.heartbeat
        self.election_min_s = self._timing.election_min
        self.election_max_s = self._timing.election_max
        initial_members = Membership(
            Member(name, f"uid-{name}", name, "voter") for name in self.names
        )
        self._durable_logs = {name: DurableLog() for name in self.names}
        self._states = {name: RecordingState(initial_members) for name in self.names}
        self._drivers: dict[str, RaftDriver] = {}
        self.power_on()

    def start(self, name: str) -> None:
        state = self._states[name]
        core = self._core_class(
            name=name,
            uid=f"uid-{name}",
            log=SimulatedLog(self._durable_logs[name]),
            applied_index=state.rows.index,
            members=state.rows.members,
            clock=ClusterClock(name, lambda: EPOCH_MS + int(self.clock(name) * 1000)),
            random=LongestTimeout(0),
            timing=self._timing,
            now=self.clock(name),
        )
        self._drivers[name] = RaftDriver(
            core,
            state,
            lambda peer, message: self.post(name, peer, msgpack.packb(message)),
            lambda: self.clock(name),
        )

    def stop(self, name: str) -> None:
        del self._drivers[name]
        self._states[name].lose_power()

    def drive(self, name: str) -> None:
        self._step(name, [])

    def receive(self, source: str, target: str, message: Any) -> None:
        self._step(target, [(source, msgpack.unpackb(message))])

    def link_changed(self, name: str, peer: str, up: bool) -> None:
        core = self._drivers[name].core
        (core.peer_connected if up else core.peer_disconnected)(self.clock(name), peer)

    def submit(self, request: Request, size: int) -> None:
        arguments = [request.label, "." * (size - len(request.label))]
        payload = operations.pack(0, 0, "set", arguments)
        self._drivers[request.node].core.proposals.add(payload, _outcome_callback(request))
        self.drive(request.node)

    def submit_removal(self, request: Request, member: str) -> None:
        core = self._drivers[request.node].core
        core.change_members("removed", member, f"uid-{member}", member, _outcome_callback(request))
        self.drive(request.node)

    def compact(self, name: str) -> None:
        log = self._drivers[name].core.log
        log.compact(min(self._states[name].checkpoint(), log.persisted_index))
        self.tick(name)

    def begin_compaction(self, name: str) -> None:
        self.compact(name)
        self._states[name].busy = True

    def finish_compaction(self, name: str) -> None:
        self._states[name].finish_snapshots()

    def is_leader(self, name: str) -> bool:
        return self._drivers[name].core.is_leader

    def log(self, name: str) -> list[Entry]:
        log = self._drivers[name].core.log
        kept = log.slice(log.first.index, len(log), 1 << 62)
        return [Entry(entry.index, entry.term, _labels(entry.command)) for entry in kept]

    def commit_index(self, name: str) -> int:
        return self._drivers[name].core.commit_index

    def voters(self, name: str) -> list[str]:
        return list(self._drivers[name].core.members.voters)

    def applied(self, name: str) -> list[str]:
        return list(self._states[name].rows.values)

    def ever_applied(self, name: str) -> list[str]:
        """Return every write that the node ever applied, even if it is no longer in its state."""
        return self._states[name].ever_applied

    def _step(self, name: str, arrived: list[tuple[str, Any]]) -> None:
        driver = self._drivers[name]
        try:
            more = driver.step(self.clock(name), arrived)
            while more:  # finish ready work immediately, as the engine does
                more = driver.step(self.clock(name), [])
        except Exception as error:
            raise Crashed(name, error) from error


def _labels(command: bytes) -> tuple[str, ...]:
    if command[:1] != b"\x00":  # the base entry left by a snapshot has no command
        return ()
    return tuple(msgpack.unpackb(payload)[3][0] for payload in msgpack.unpackb(command[1:])[3])


def _outcome_callback(request: Request) -> Callable[[object], None]:
    def on_result(result: object) -> None:
        if request.outcome is not Outcome.NOTHING:
            raise AssertionError(f"{request} was answered twice")
        if isinstance(result, DefiniteError):
            request.outcome = Outcome.REFUSED
        elif isinstance(result, Exception):
            request.outcome = Outcome.UNKNOWN
        else:
            request.outcome = Outcome.ACKNOWLEDGED

    return on_result
