"""The faults injected into nodes and consumers while events are published and handled."""

import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from proofs.groups.programs import Program
from proofs.real_data.faults import Progress
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import TremulaError

EXPIRY_TIMEOUT_S: Final = 60.0  # for a 10 s session to expire on a busy machine
REQUEST_TIMEOUT_MS: Final = 1_000
LAST_HOLD: Final = 0.95

Fault = Callable[[], Awaitable[None]]


@dataclass(slots=True, kw_only=True)
class Faults:
    """The sequence of faults. Each starts when a given fraction of the input is in the log."""

    cluster: RealCluster
    client: TrioClient
    publishers: list[Program]
    partitioned: list[Program]
    competing: list[Program]
    progress: Progress
    timeout_s: float
    report: Callable[[str], None]
    nodes_killed: list[str] = field(default_factory=list)
    killed: list[int] = field(default_factory=list)  # process ids of consumers
    stopped: list[int] = field(default_factory=list)
    left: list[int] = field(default_factory=list)
    exit_codes: list[int] = field(default_factory=list)  # their exit codes
    published_at: list[float] = field(default_factory=list)  # progress at each fault
    held_s: float = 0.0  # time for which the publishers were paused

    async def run(self) -> None:
        """Inject all faults."""
        await self._run_steps(
            (0.12, self.kill_leader),
            (0.28, self.kill_consumers),
            (0.40, self.stop_consumers),
            (0.60, self.kill_other),
            (0.75, self.leave),
            (0.85, self.kill_consumers),
        )

    async def run_short(self) -> None:
        """Kill only the leader and one consumer of each group."""
        await self._run_steps((0.25, self.kill_leader), (0.5, self.kill_consumers))

    async def _run_steps(self, *steps: tuple[float, Fault]) -> None:
        ends = [fraction for fraction, _ in steps[1:]] + [LAST_HOLD]
        for (fraction, fault), end in zip(steps, ends, strict=True):
            await self.progress.wait_for(fraction, self.timeout_s)
            self.published_at.append(self.progress())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._hold, end)
                await fault()
                nursery.cancel_scope.cancel()

    async def _hold(self, fraction: float) -> None:
        """Pause the publishers if they reach the next fault's position during a slow fault."""
        await self.progress.wait_for(fraction, self.timeout_s)
        began = trio.current_time()
        for program in self.publishers:
            program.send_signal(signal.SIGSTOP)
        try:
            await trio.sleep_forever()
        finally:
            self.held_s += trio.current_time() - began
            for program in self.publishers:
                program.send_signal(signal.SIGCONT)

    async def kill_leader(self) -> None:
        """Kill the leader and restart it at once."""
        await self._kill_node(await self.cluster.leader())

    async def kill_other(self) -> None:
        """Kill and restart a follower that has not been killed before."""
        leader = await self.cluster.leader()
        others = (name for name in self.cluster.nodes if name not in (leader, *self.nodes_killed))
        await self._kill_node(next(others))

    async def _kill_node(self, name: str) -> None:
        self.report(f"kill -9 of node {name} at {self.progress():.0%}")
        self.nodes_killed.append(name)
        await self.cluster.kill(name)
        await self.cluster.nodes[name].start()
        await self.cluster.ready(name)

    async def kill_consumers(self) -> None:
        """Kill and restart one consumer of each group that has had no fault yet."""
        for programs in (self.partitioned, self.competing):
            program = next(each for each in programs if each.pid not in self._faulted(programs))
            self.report(f"kill -9 of consumer {program.name} at {self.progress():.0%}")
            self.killed.append(program.pid)
            await program.kill()
            await program.start()

    def _faulted(self, programs: list[Program]) -> set[int]:
        """Return the current pids of the programs that were killed or stopped before."""
        done = {*self.killed, *self.stopped}
        return {program.pid for program in programs if done & set(program.pids)}

    async def stop_consumers(self) -> None:
        """Suspend one consumer of each group until its session and leases have expired."""
        for programs in (self.partitioned, self.competing):
            program = programs[1]
            self.report(f"SIGSTOP of consumer {program.name} at {self.progress():.0%}")
            self.stopped.append(program.pid)
            program.send_signal(signal.SIGSTOP)
        for programs in (self.partitioned, self.competing):
            await self._wait_for_expiry(programs[1])
        for programs in (self.partitioned, self.competing):
            self.report(f"SIGCONT of consumer {programs[1].name} at {self.progress():.0%}")
            programs[1].send_signal(signal.SIGCONT)

    async def _wait_for_expiry(self, program: Program) -> None:
        group, member = program.settings["group"], program.settings["member"]

        async def check() -> bool:
            try:
                found = await self.client.group(group).describe(timeout=f"{REQUEST_TIMEOUT_MS}ms")
            except TremulaError:
                return False
            leases = (found["competing"] or {}).get("leases", [])
            owners = [partition["owner"] for partition in found["partitions"]]
            members = [row["member"] for row in (*found["members"], *leases)]
            return member not in (*members, *owners)

        await until(
            check, f"the cluster has removed {member} from {group}", timeout_s=EXPIRY_TIMEOUT_S
        )

    async def leave(self) -> None:
        """Send SIGTERM to one consumer of each group so that it leaves, and restart it."""
        for programs in (self.partitioned, self.competing):
            program = programs[2]
            self.report(f"SIGTERM of consumer {program.name} at {self.progress():.0%}")
            self.left.append(program.pid)
            program.send_signal(signal.SIGTERM)
            self.exit_codes.append(await program.wait_for_exit())
            await program.start()
