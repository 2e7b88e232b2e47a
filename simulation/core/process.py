"""One simulated node: the production Core and Driver on a disk with crash semantics.

A process can die at any call to one of its ports: between two messages, before or after the fsync,
or between two applied entries. Messages that it sent before the crash still go out.

Its *ports* are the network, the log and the state. A *step* is one iteration of the node's loop. A
step runs at a single instant of the simulation, and adds the virtual time of its disk and apply
work to `step_cost`. Its messages, and the next step, are delayed by that time.

`wake` schedules the next `step`, which passes the `inbox` to the driver. Each port calls
`crash_point`, which raises `Crashed` once a fault's countdown has run out.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Protocol

from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.consensus import RaftTiming
from cluster.core.raft.core import Bounds, Core
from cluster.core.raft.driver import BATCH_S_MAX, BackgroundCommit, RaftDriver
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import Hello
from cluster.core.raft.snapshot import SnapshotSink
from simulation.core.checkers import Checker
from simulation.core.disk import DurableLog, SimulatedLog
from simulation.core.network import Network
from simulation.core.toy import ToyState
from simulation.faults import Faults
from simulation.invariants import Invariants
from simulation.options import Options
from simulation.responses import Responses
from simulation.true_time import EPOCH_MS, TrueTime
from simulation.violation import Violation


class ProcessEnvironment(Protocol):
    """The parts of the simulation that a process uses and reports to."""

    checker: Checker
    core_class: type[Core]
    driver_class: type[RaftDriver]
    faults: Faults
    invariants: Invariants
    is_fsync_reliable: bool
    network: Network
    now: float
    options: Options
    durable_logs: dict[str, DurableLog]
    random: Random
    responses: Responses
    true_time: TrueTime
    timing: RaftTiming

    def at(self, time: float, action: Callable[[], None]) -> None: ...
    def after(self, delay: float, action: Callable[[], None]) -> None: ...
    def record(self, who: str, what: str) -> None: ...
    def make_log(self, process: Process) -> SimulatedLog: ...
    def make_clock(self, process: Process) -> ClusterClock: ...
    def after_step(self, process: Process) -> None: ...
    def drop_connections(self, name: str) -> None: ...


class Crashed(Exception):
    """A node died in the middle of a call to one of its ports."""


class Process:
    """One node: its durable data (log and state) and the process that runs on it."""

    def __init__(
        self, world: ProcessEnvironment, name: str, uid: str, founders: Membership
    ) -> None:
        self.world = world
        self.name = name
        self.initial_members = founders
        self.skew_ms = 0
        self.timers_late_s = 0.0
        self.core: Core | None = None
        self.driver: RaftDriver | None = None
        self.inbox: deque[tuple[str, Message]] = deque()
        self.busy_until = 0.0
        self.frozen_until = 0.0
        self.scheduled = float("inf")
        self.incarnation = 0  # rises with each start and stop, which invalidates older timers
        self.crash_in: int | None = None  # the number of crash points to pass before it crashes
        self.fsync_s = world.options.fsync_s
        self.step_cost = 0.0
        self._deadline = 0.0  # when the last step asked for the next one
        self._dying = False
        self._synced_at = 0.0  # when the commit in a thread ends
        self.stepping = False
        self.loses_power = False  # if the current step crashes
        self.wipe(uid)

    def wipe(self, uid: str) -> None:
        """Start over with an empty data directory, which has a new uid."""
        self.uid = uid
        self.is_copy = False  # until a leader has confirmed it
        self.durable_log = self.world.durable_logs.setdefault(uid, DurableLog())
        self.state = ToyState(self.initial_members)

    @property
    def alive(self) -> bool:
        return self.core is not None

    @property
    def is_leader(self) -> bool:
        return self.core is not None and self.core.is_leader

    def start(self) -> None:
        """Start a process from the durable data, and finish an interrupted snapshot install."""
        world = self.world
        self.finish_crash()
        self.state.finish_installation(self.durable_log.notes.get("installing") is not None)
        self.durable_log.notes["installing"] = None
        operations_max = world.options.limits.get("raft.entry_operations_max")
        core = self.core = world.core_class(
            bounds=None if operations_max is None else Bounds(operations_max),
            name=self.name,
            uid=self.uid,
            log=world.make_log(self),
            applied_index=self.state.rows.index,
            members=self.state.rows.members,
            clock=world.make_clock(self),
            random=Random(world.random.random()),
            timing=world.timing,
            now=world.now,
            is_copy=self.is_copy,
        )
        world.responses.watch(core, lambda: self.core is core)
        self.driver = world.driver_class(core, CheckedState(self), self.send, self.monotonic)
        self.driver.start_commit = self._start_commit
        self.incarnation += 1
        self.inbox.clear()
        self._deadline = world.now
        self.wake(0.0)

    def hello(self) -> Hello:
        """Build the handshake message for a peer."""
        core = self.core
        assert core is not None, "only live nodes connect"
        members = core.members.encode()
        return Hello(
            name=self.name,
            uid=self.uid,
            address="",
            cluster_id="simulated",
            founders=[],
            members=members,
            members_index=core.members_index,
        )

    # --- ports ---

    def monotonic(self) -> float:
        return self.world.now + self.step_cost

    def wall_ms(self) -> int:
        return EPOCH_MS + self.skew_ms + int(self.world.now * 1000) + self.world.true_time.slept_ms

    def on_commit(self) -> bool:
        """Simulate the fsync: it takes time, and the node may crash before or after it.

        Returns whether the data has reached the disk. That is false only for a planted bug.
        """
        if self.core is None or self.core.log.running_commit is None:
            self.step_cost += self._begin_fsync()
        elif self.stepping:  # it waits for the thread
            self.step_cost = max(self.step_cost, self._synced_at - self.world.now)
        return self.world.is_fsync_reliable or self.world.random.random() < 0.5

    def _begin_fsync(self) -> float:
        self.crash_point()
        self.world.faults.on_action(self.name, "commit", None)
        low, spread = self.fsync_s
        return low + self.world.random.random() * spread

    def _start_commit(self, background: BackgroundCommit) -> None:
        """Simulate a commit in a thread. A crash before its end loses it."""
        core, seconds = self.core, self._begin_fsync()
        self._synced_at = self.monotonic() + seconds

        def finish() -> None:
            if self.core is core:
                background.commit.write()
                background.seconds = seconds
                self.wake(0.0)

        self.world.at(self._synced_at, finish)

    def crash_point(self) -> None:
        if self.crash_in is not None:
            self.crash_in -= 1
            if self.crash_in < 0:
                raise Crashed

    def send(self, to: str, message: Message) -> None:
        """Send a message at the step's current virtual time, if the node is still alive then."""
        self.crash_point()
        world = self.world
        world.invariants.check_send(self, to, message)
        if self.step_cost:
            incarnation = self.incarnation
            world.after(self.step_cost, lambda: self._transmit(to, message, incarnation))
        else:
            world.network.send(self.name, to, message)
        world.faults.on_action(self.name, message["type"], to)

    def _transmit(self, to: str, message: Message, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self.world.network.send(self.name, to, message)

    # --- steps ---

    def wake(self, delay: float) -> None:
        """Run a step no later than `delay` from now, when the node is free."""
        due = max(self.world.now + delay, self.busy_until, self.frozen_until)
        if self.busy_until < self._deadline <= due:  # it slept, and its timer has fired
            due = max(due, self._deadline + self.timers_late_s)
        if due < self.scheduled:
            self.scheduled = due
            incarnation = self.incarnation
            self.world.at(due, lambda: self._run(due, incarnation))

    def _run(self, due: float, incarnation: int) -> None:
        if incarnation != self.incarnation or due != self.scheduled:
            return
        self.scheduled = float("inf")
        if self.world.now < self.frozen_until:
            self.wake(0.0)
        else:
            self.step()

    def step(self) -> None:
        """Run the equivalent of one iteration of the engine's loop."""
        core, driver = self.core, self.driver
        if core is None or driver is None:
            return
        world = self.world
        waiting_since = max(self._deadline, self.busy_until)
        stalled = self.step_cost + max(world.now - waiting_since, 0.0)
        self.step_cost = 0.0
        self.stepping = True
        try:
            arrived = list(self.inbox)
            self.inbox.clear()
            more = driver.step(world.now, arrived, stalled)
            self.is_copy = core.copy is not None
            world.after_step(self)
        except Crashed:
            self._die()
            return
        finally:
            self.stepping = False
        self.busy_until = world.now + self.step_cost
        self._deadline = self.busy_until if more else driver.deadline
        if (
            core.applied_index < min(core.commit_index, core.log.persisted_index)
            and self._deadline > self.busy_until + BATCH_S_MAX
        ):
            raise Violation(f"{self.name} sleeps although it has committed entries to apply")
        if more or self.inbox:
            self.wake(0.0001)
        else:
            self.wake(max(self._deadline - world.now, 0.0) + 0.00001)

    def _die(self) -> None:
        """Stop at once. Peers notice at the virtual time that the step had reached."""
        self.core = self.driver = None
        self._dying = True
        incarnation = self.incarnation
        self.world.record(self.name, "dies")

        def noticed() -> None:
            if incarnation == self.incarnation:
                self.finish_crash()

        self.world.after(self.step_cost, noticed)

    def finish_crash(self) -> None:
        """If the process has died during a step, stop it fully and close its connections."""
        if self._dying:
            self._dying = False
            self.stop(power=self.loses_power)
            self.world.drop_connections(self.name)

    def stop(self, power: bool) -> None:
        self.core = self.driver = None
        self._dying = self.loses_power = False
        self.incarnation += 1
        self.scheduled = float("inf")
        self.crash_in = None
        self.step_cost = self.busy_until = self.frozen_until = 0.0
        if power:
            self.state.lose_power()


class CheckedState:
    """Wraps the toy state for the driver, adding checks and crash points."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._state = process.state
        self.stamps = self._state.stamps
        self.create_snapshot = self._state.create_snapshot

    def apply(self, index: int, term: int, command: bytes) -> list[object]:
        process = self._process
        process.crash_point()
        assert process.core is not None, "a dead node applies nothing"
        entry = process.core.log.get(index)
        assert entry is not None, "applied entries are in the log"
        process.world.checker.on_applied(entry)
        process.world.invariants.check_apply(process, entry)
        process.world.record(process.name, f"apply {index} term {term}")
        if not process.world.faults.is_over:
            process.step_cost += process.world.options.apply_s
        return self._state.apply(index, term, command)

    def receive_snapshot(self) -> SnapshotSink:
        self._process.crash_point()
        return _CrashingSink(self._process, self._state.receive_snapshot())


class _CrashingSink:
    """A snapshot sink with a crash point around each change to the disk."""

    def __init__(self, process: Process, sink: SnapshotSink) -> None:
        self._process = process
        self._sink = sink
        self.write = sink.write
        self.discard = sink.discard

    def seal(self) -> None:
        self._crash_point()
        self._sink.seal()
        self._crash_point()

    def install(self) -> None:
        self._crash_point()
        self._sink.install()
        self._process.world.record(self._process.name, "installs a snapshot")
        self._crash_point()

    def _crash_point(self) -> None:
        self._process.crash_point()
        self._process.world.faults.on_action(self._process.name, "install", None)
