"""Simulated clients that run one operation at a time and write unique values.

An unknown outcome stays unknown, but a late response still counts.

These are the clients of the core level, which call a node's Raft core directly. Each operation is
recorded in the history for the linearizability check, and reported to the `Checker`. Its `floor` is
the newest version of the key that any client had seen when it began.
"""

from cluster.core.machine import operations
from simulation.core.hosts import Hosts
from simulation.core.process import Process
from simulation.history import Kind
from tremula.errors import DefiniteError, TremulaError

TIMEOUT_S = 3.0


class CoreClient:
    """Writes and reads registers on a random node, which may not be the leader."""

    def __init__(self, world: Hosts, number: int) -> None:
        self._world = world
        self._number = number
        self._operation = 0
        self._waits_for: Process | None = None
        self.completed = 0
        self.stopped = False

    def begin(self) -> None:
        if not self.stopped:
            world = self._world
            world.after(world.random.random() * world.options.think_s, self._operate)

    def on_node_lost(self, process: Process) -> None:
        """Handle a node's death: a client that waits for it sees the connection break."""
        if self._waits_for is process:
            self._next(self._operation)

    def _operate(self) -> None:
        world = self._world
        self._operation += 1
        alive = [p for p in world.processes.values() if p.alive]
        if not alive or self.stopped:
            world.after(0.05, self.begin)
            return
        operation = self._operation
        process = world.random.choice(alive)
        if world.preferred_node is not None and world.random.random() < 0.6:
            process = next((p for p in alive if p.name == world.preferred_node), process)
        self._waits_for = process
        key = f"k{world.random.randrange(world.options.keys)}"
        world.after(TIMEOUT_S, lambda: self._next(operation))
        if world.random.random() < world.options.write_share:
            self._write(operation, process, key)
        else:
            self._read(operation, process, key)
        process.wake(0.0)

    def _write(self, operation: int, process: Process, key: str) -> None:
        world = self._world
        floor = world.checker.on_begin(key)
        value = f"v-{self._number}-{operation}"
        invocation = world.history.invoke(self._number, Kind.WRITE, key, value, world.now)

        def wrote(result: object) -> None:
            # A successful write returns `(log index, position in the entry)`.
            if isinstance(result, tuple):
                world.history.ok(invocation, None, world.now)
                world.checker.on_write(key, value, floor, result[0])
                self.completed += 1
                world.record(process.name, f"ack {key}={value} at {result[0]}")
            elif isinstance(result, DefiniteError):
                world.history.fail(invocation, result.kind, world.now)
                world.checker.on_refused(value, type(result).__name__)
            self._next(operation)

        assert process.core is not None, "requests go only to live nodes"
        packed = operations.pack(
            client_id=0, request_seq=0, name="set", args=[key, value], actor="sim"
        )
        process.core.proposals.add(packed, wrote)  # without a session, so nothing is deduplicated

    def _read(self, operation: int, process: Process, key: str) -> None:
        world = self._world
        floor = world.checker.on_begin(key)
        invocation = world.history.invoke(self._number, Kind.READ, key, None, world.now)

        def read(error: object) -> None:
            if not isinstance(error, TremulaError):
                index, value = process.state.rows.values.get(key, (0, None))
                world.history.ok(invocation, value, world.now)
                world.checker.on_read(key, floor, index)
                self.completed += 1
                world.record(process.name, f"read {key} version {index}")
            self._next(operation)

        assert process.core is not None, "requests go only to live nodes"
        process.core.read(read)
        world.faults.on_action(process.name, "read", None)

    def _next(self, operation: int) -> None:
        """Start the next operation, unless a response or a timeout has already ended this one."""
        if operation == self._operation:
            self._operation += 1
            self._waits_for = None
            self.begin()
