"""The simulated cluster as workloads see it. `World` adds the workloads and the phases of a run.

A *workload* is a set of simulated clients with the checks for one feature (workloads/). A *machine*
is a simulated host, on which a production node starts, crashes and restarts.
"""

from abc import abstractmethod
from random import Random

import trio

from cluster.core.node.node import Node
from simulation.node.archive import Archive
from simulation.node.hosts import Hosts
from simulation.node.machine import Machine
from simulation.options import Options
from simulation.trace import Trace


class Environment(Hosts):
    """The machines of a run, with the queries that workloads need."""

    def __init__(self, random: Random, options: Options, founders: list[str], trace: Trace) -> None:
        super().__init__(random, options, founders, trace)
        self.trimmed_topics: list[str] = []  # topics whose events retention may remove
        self.has_erasures = False  # events may lose their values
        self.is_in_liveness_phase = False

    @abstractmethod
    def add(self, name: str, *, joins: bool = False) -> Machine:
        """Add a machine whose node is an initial member, or joins the cluster."""

    @property
    def archive(self) -> Archive:
        """Every event that was ever applied."""
        return self.observer.archive

    @property
    def has_operator(self) -> bool:
        """Whether a simulated operator removes nodes and adds them again.

        It also does so after the fault `rot`, which corrupts a disk.
        """
        return bool(self.options.membership_rate or "rot" in self.options.faults)

    def members(self) -> list[Machine]:
        """Return the members according to the leader, or none without a leader."""
        leader = self.leader()
        if leader is None:
            return []
        return [self.machines[member.name] for member in leader.core.members.members]

    def any_node(self) -> Node | None:
        """Return the leader's node, if it is serving."""
        leader = self.leader()
        return leader.node if leader is not None and leader.is_up else None

    def final_node(self) -> Node:
        """Return a node for the checks at the end of a run."""
        node = self.any_node()
        assert node is not None, "all nodes agree by then"
        return node

    def revision(self) -> int:
        """Return the newest revision that any node has applied."""
        nodes = (machine.node for machine in self.machines.values() if machine.has_core)
        return max((node.machine.revision for node in nodes if node is not None), default=0)

    def time_s(self) -> float:
        """Return the time since the start of the run, including machine sleep."""
        return trio.current_time() + self.observer.true_time.slept_ms / 1000

    def wall_ms(self) -> int:
        """Return the newest cluster time that any node has applied."""
        nodes = (machine.node for machine in self.machines.values() if machine.has_core)
        machines = [node.machine for node in nodes if node is not None]
        return max((machine.steady_ms + machine.offset_ms for machine in machines), default=0)
