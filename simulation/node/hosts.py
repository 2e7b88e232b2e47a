"""The machines of a run and their infrastructure, shared by all runs of whole nodes.

A *machine* is a simulated host for one production node. The infrastructure (`site`) has the virtual
clock, the network and the disks. The `observer` checks invariants on every node, and faults act on
the machines through the `stage`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from random import Random

import trio

from simulation.node.determinism import Scheduler
from simulation.node.faults import NodeFaults, NodeStage
from simulation.node.links import Links
from simulation.node.machine import CLIENT_PORT, Infrastructure, Machine, PeerAddresses
from simulation.node.observer import Observer
from simulation.node.sqlite_disk import SimulatedDisks
from simulation.options import Options
from simulation.trace import Trace, kind_of
from tremula.client import ClientOptions, TrioClient, open_trio_client


class Hosts(ABC):
    """The base class of a run. A subclass sets `faults`, and calls `build` before anything else."""

    faults: NodeFaults
    site: Infrastructure

    def __init__(self, random: Random, options: Options, founders: list[str], trace: Trace) -> None:
        self.random = random
        self.options = options
        self.initial_members = founders
        self.trace = trace
        self.machines: dict[str, Machine] = {}
        self.preferred_node: str | None = None  # most clients use this node while it is alive
        self.is_changing_members = False  # a membership change is in progress
        self.observer = Observer(founders, self.record, lambda: self.site.scheduler.host_time())
        self.stage = NodeStage(self)

    def fork_random(self) -> Random:
        """Return an independent Random, so that one component's draws do not affect the others."""
        return Random(self.random.getrandbits(64))

    @property
    def names(self) -> list[str]:
        """The names of all nodes that ever existed."""
        return list(self.machines)

    def build(
        self, folder: Path, disks: SimulatedDisks, scheduler: Scheduler, nursery: trio.Nursery
    ) -> None:
        """Create the infrastructure that the machines share."""
        links = Links(self.fork_random(), scheduler, self.options.latency_s)
        links.on_send = self._on_send
        self.site = Infrastructure(
            scheduler, links, disks, self.observer, self.trace, folder, nursery, PeerAddresses()
        )

    def _on_send(self, host: str, peer: str, data: bytes, arrival_s: float) -> None:
        self.trace.add_bytes(data)
        self.stage.on_send(host, peer, data, arrival_s)

    def add_machine(self, machine: Machine) -> Machine:
        """Add a machine without starting it."""
        self.machines[machine.name] = machine
        machine.disk.sync_s = self.options.fsync_s
        machine.on_sync = lambda: self.faults.on_action(machine.name, "commit", None)
        return machine

    async def end(self) -> None:
        """Kill all nodes and end the run."""
        for machine in self.machines.values():
            machine.crash()
            await machine.wait_exited()
        self.site.nursery.cancel_scope.cancel()

    def record(self, who: str, what: str) -> None:
        self.trace.add(trio.current_time(), who, kind_of(who, what, who in self.machines), what)

    def guard(self, action: Callable[[], None]) -> None:
        """Run a callback outside any task. An exception ends the run."""
        try:
            action()
        except Exception as problem:
            self.fail(problem)

    @abstractmethod
    def fail(self, problem: Exception) -> None:
        """End the run with this error, unless an earlier one has ended it."""

    def leader(self) -> Machine | None:
        """Return the live leader of the newest term."""
        leaders = [machine for machine in self.machines.values() if machine.is_leader]
        return max(leaders, key=lambda machine: machine.core.term, default=None)

    def open_client(
        self,
        number: int,
        random: Random,
        *,
        first: str | None = None,
        token: str | None = None,
        shares_tickets: bool = False,
    ) -> AbstractAsyncContextManager[TrioClient]:
        """Open a production client on its own host. It tries the nodes in a random order."""
        names = random.sample(self.names, len(self.machines))
        if first is not None:
            names.sort(key=lambda name: name != first)
        return open_trio_client(
            [(name, CLIENT_PORT) for name in names],
            network=self.site.links.at(client_host(number)),
            random=random,
            options=ClientOptions(token=token, shares_tickets=shares_tickets),
        )


def client_host(number: int) -> str:
    return f"client-{number}"


def are_in_sync(machines: Iterable[Machine]) -> bool:
    """Return whether all machines are at the same applied index under one leader."""
    machines = list(machines)
    if not machines or not all(machine.has_core for machine in machines):
        return False
    cores = [machine.core for machine in machines]
    return (
        cores[0].leader is not None
        and len({core.leader for core in cores}) == 1
        and len({core.applied_index for core in cores}) == 1
        and all(core.commit_index == core.applied_index for core in cores)
    )
