"""A host that keeps a hook worker running, which is drained, killed, paused and cut off.

A pause or a cut lasts about as long as the worker's lease, so that the lease sometimes barely
survives and sometimes expires. The worker then has to find a node again by itself.
"""

from abc import abstractmethod
from collections.abc import Sequence
from itertools import count
from typing import Any, ClassVar, Final

import trio

from simulation.node.hook_worker import HookWorker, PlainHookWorker
from simulation.node.hosts import client_host
from simulation.node.workloads import Workload
from simulation.node.workloads.faulty_clients import FAULT_TTLS, FaultyHost
from simulation.violation import Violation
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.runner.protocol import AttemptRequest

GRACES_S: Final = (0.2, 5.0)  # of a drain; the shorter one interrupts attempts


class WorkerHost[W: Workload](FaultyHost[W]):
    """A subclass has the hooks and their code."""

    HOOKS: ClassVar[Sequence[dict[str, Any]]]
    CALM_S_MAX: ClassVar[float]  # between two faults
    recovers_s = 0.0  # the end of its last pause or network fault
    _is_leaving = False

    @abstractmethod
    async def handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        """Run one attempt."""

    async def run(self) -> None:
        """Start one process after another, until the run ends."""
        host, random = client_host(self.number), self.random
        for pid in count(1):
            kind = PlainHookWorker if random.random() < 0.25 else HookWorker
            worker = kind(
                self.HOOKS, self.handle, name=f"{host}-{pid}", ignores_stop=random.random() < 0.5
            )
            self._is_leaving = False
            async with trio.open_nursery() as process:
                with self.world.site.scheduler.on_host(host):
                    process.start_soon(self._serve, worker, process.cancel_scope)
                await self._disturb(worker, process.cancel_scope)
            await trio.sleep(random.random())
            await trio.sleep_until(self.recovers_s)
            self.world.site.links.revive(host)

    async def _serve(self, worker: HookWorker, process: trio.CancelScope) -> None:
        async with self.world.open_client(self.number, self.random) as client:
            await worker.serve(client)
        if not (self._is_leaving or worker.refusals):
            raise Violation(f"the worker on {client_host(self.number)} has exited by itself")
        process.cancel()

    async def _disturb(self, worker: HookWorker, process: trio.CancelScope) -> None:
        world, random = self.world, self.random
        endpoints = world.names
        while True:
            await trio.sleep(random.random() * self.CALM_S_MAX)
            left_s = world.options.safety_s - trio.current_time()
            if world.names != endpoints and not self._is_leaving:  # deploy the new addresses
                self._drain(worker)
            elif left_s > 0:
                seconds = random.choice(FAULT_TTLS) * world.options.member_ttl_ms / 1000
                self._strike(worker, process, min(seconds, left_s))
                await trio.sleep_until(self.recovers_s)

    def _strike(self, worker: HookWorker, process: trio.CancelScope, seconds: float) -> None:
        random = self.random
        fault = random.choice(("drain", "drain", "kill", "disconnect", "outage", "outage", "block"))
        if fault == "drain":
            self._drain(worker)
        elif fault == "kill":
            loses_power = random.random() < 0.5
            self.record("power loss" if loses_power else "kill -9")
            self.world.site.links.crash(client_host(self.number), silent=loses_power)
            process.cancel()
        elif fault == "block":
            self.record("its event loop is blocked")
            worker.block(seconds)
        elif fault == "disconnect":
            self.record("loses its connection")
            worker.disconnect()
            self.recovers_s = trio.current_time() + seconds
        else:
            random.choice([self._pause, self._isolate, self._deafen])(seconds)
            self.recovers_s = trio.current_time() + seconds

    def _drain(self, worker: HookWorker) -> None:
        self.record("SIGTERM")
        self._is_leaving = True
        worker.drain(trio.current_time() + self.random.choice(GRACES_S))
