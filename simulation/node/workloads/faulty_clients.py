"""Clients that are paused and cut off while they hold leases.

This is the base class of the clients in the lease and lock workloads. They call `maybe_fail` when
they take a lease. The fault lasts about as long as the lease's TTL, so that the lease sometimes
barely survives and sometimes expires.
"""

import logging
from functools import partial

import trio

from simulation.node.hosts import client_host
from simulation.node.workloads.clients import Actor, LoopingClient

FAULT_PROBABILITY = 0.4
FAULT_TTLS = (0.4, 0.9, 1.02, 1.6)
"""The durations of faults, as multiples of the TTL."""

# Leases that cannot be revoked are expected, and the trace has the faults.
logging.getLogger("tremula.client").addHandler(logging.NullHandler())


class FaultyHost[W](Actor[W]):
    """A program on a host that can fail on its own, whatever faults the nodes have."""

    resumes_s = 0.0  # the end of its last pause

    @property
    def is_paused(self) -> bool:
        """This includes the moment at which it continues, when it has yet to notice the time."""
        return trio.current_time() <= self.resumes_s

    def _pause(self, seconds: float) -> None:
        host = client_host(self.number)
        self.world.stage.record(f"{host} is frozen", seconds)
        self.world.site.scheduler.stall(host, seconds)
        self.resumes_s = max(self.resumes_s, trio.current_time() + seconds)

    def _isolate(self, seconds: float) -> None:
        host, stage = client_host(self.number), self.world.stage
        stage.record(f"{host} is cut off", seconds)
        for name in stage.names:
            for link in ((host, name), (name, host)):
                stage.cut(*link)
                stage.after(seconds, partial(stage.heal, *link))

    def _deafen(self, seconds: float) -> None:
        """Delay the responses, so that a renewal is applied long before the client knows it."""
        host, stage = client_host(self.number), self.world.stage
        stage.record(f"responses to {host} are slow", seconds)
        for name in stage.names:
            stage.delay(name, host, seconds / 4)
            stage.after(seconds, partial(stage.delay, name, host, 0.0))
        self.world.faults.later(seconds / 2, partial(self._isolate, seconds))


class FaultyClient[W](FaultyHost[W], LoopingClient[W]):
    """A looping client on such a host."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            with self.world.site.scheduler.on_host(client_host(self.number)):
                nursery.start_soon(super().run)

    def maybe_fail(self, ttl_ms: int, within_s: float) -> None:
        """Sometimes schedule a fault that lasts about as long as a lease."""
        random = self.random
        if random.random() < FAULT_PROBABILITY:
            fault = random.choice([self._pause, self._isolate, self._deafen])
            seconds = random.choice(FAULT_TTLS) * ttl_ms / 1000
            self.world.faults.later(random.random() * within_s, partial(fault, seconds))
