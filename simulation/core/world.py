"""A simulated cluster at the consensus level: nodes, clients and faults in virtual time.

It runs the production Core and Driver. All random choices derive from one seed, and all timers
share one heap. A safety phase with faults is followed by a recovery phase, in which the healed
cluster must elect a leader, catch up to within 50 entries and serve every client within a bounded
time.
"""

from collections.abc import Collection
from dataclasses import replace
from random import Random

from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from simulation import linearizability
from simulation.core.churn import Churn
from simulation.core.clients import CoreClient
from simulation.core.faults import CoreFaults, CoreStage
from simulation.core.hosts import Hosts
from simulation.faults import draw_fault_schedule
from simulation.limits import CORE_LIMITS, draw_limits, overridden
from simulation.options import Options
from simulation.trace import Trace
from simulation.violation import Violation

RECOVERY_S = 20.0


class World(Hosts):
    """One run. `run()` raises Violation, or returns after the recovery phase.

    Tests plant bugs through `core_class`, `driver_class` and `honest`. If `honest` is false, fsync
    sometimes stores nothing. `kept` selects which of the scheduled faults are injected, by number.
    """

    def __init__(
        self,
        seed: int,
        nodes: int,
        *,
        core_class: type[Core] = Core,
        driver_class: type[RaftDriver] = RaftDriver,
        options: Options | None = None,
        honest: bool = True,
        kept: Collection[int] | None = None,
        trace: Trace | None = None,
    ) -> None:
        self.seed = seed
        random = Random(seed)
        options = options or _draw_options(random, seed, nodes)
        super().__init__(random, options, nodes, trace)
        self.core_class = core_class
        self.driver_class = driver_class
        self.is_fsync_reliable = honest
        self.clients = [CoreClient(self, number) for number in range(self.options.clients)]
        self.fault_schedule = draw_fault_schedule(self.random, self.options)
        self.faults = CoreFaults(CoreStage(self), self.fault_schedule, kept)
        self.churn = Churn(self)

    def drop_connections(self, name: str) -> None:
        for client in self.clients:
            client.on_node_lost(self.processes[name])
        super().drop_connections(name)

    # --- the run ---

    def run(self) -> None:
        with overridden(self.options.limits):
            self._run_phases()

    def _run_phases(self) -> None:
        for name in list(self.processes):
            self.start(name)
        clients = self.clients
        for client in clients:
            client.begin()
        self.faults.begin()
        self.churn.begin()
        self.run_until(self.options.safety_s)
        self.faults.heal_all()
        self.record("world", "recovery phase")
        goal = [client.completed + 5 for client in clients]

        def live() -> bool:
            served = all(c.completed >= g for c, g in zip(clients, goal, strict=True))
            return served and self._is_caught_up(50)

        self.run_until(self.now + RECOVERY_S, live)
        if not live():
            raise Violation(f"not live {RECOVERY_S} s after all faults were healed")
        for client in clients:
            client.stopped = True
        self.responses.require_all()
        self.run_until(self.now + RECOVERY_S, lambda: not self.responses.missing())
        if missing := self.responses.missing():
            raise Violation(f"no response to {', '.join(missing)}")
        self.run_until(self.now + RECOVERY_S, lambda: self._is_caught_up(0))
        if not self._is_caught_up(0):
            raise Violation("a member never applies the last entries")
        linearizability.require(self.history)

    def _is_caught_up(self, lag_max: int) -> bool:
        """Return whether every member is within `lag_max` entries of the newest applied entry."""
        newest = max(self.checker.log, default=1)
        leader = self.leader()
        if leader is None or leader.core is None:
            return False
        return all(
            self.processes[m.name].state.rows.index >= newest - lag_max
            for m in leader.core.members.members
            if self.processes[m.name].uid == m.uid
        )

    # --- for reports ---

    @property
    def virtual_s(self) -> float:
        return self.now

    @property
    def acknowledged(self) -> int:
        return self.checker.acknowledged

    @property
    def reads(self) -> int:
        return self.checker.reads

    @property
    def names(self) -> list[str]:
        """The names of all nodes that ever existed."""
        return sorted(self.processes)


def _draw_options(random: Random, seed: int, nodes: int) -> Options:
    # A new limit must not change the other options, or seeds pinned in tests would lose their use.
    variation = Random(f"variation/{seed}/{nodes}")
    options = replace(
        Options.draw_core(random, nodes, CoreFaults.KINDS),
        apply_s=variation.choice([0.0, 0.0, 0.003, 0.02]),
        limits=draw_limits(variation, CORE_LIMITS),
    )
    # Two seeds in ten also copy data directories, unless their members change.
    if options.membership_rate or "hasty_changes" in options.faults or seed % 10 < 8:
        return options
    copies = {kind: variation.uniform(0.2, 1.0) for kind in CoreFaults.COPY_KINDS}
    return replace(options, faults={**options.faults, **copies})
