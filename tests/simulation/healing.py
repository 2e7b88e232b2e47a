"""Measure how long a cluster takes to accept writes."""

import trio

from cluster.core.machine import operations
from simulation.node.world import World

RETRY_INTERVAL_S = 0.01


async def seconds_to_first_write(world: World) -> float:
    """Retry a write on every node, and return the seconds until one is acknowledged."""
    began = trio.current_time()
    written = trio.Event()

    def done(result: object) -> None:
        if not isinstance(result, Exception):
            written.set()

    put = operations.pack(0, 0, "put", ["probe", b"", None, None])
    while not written.is_set():
        for machine in world.machines.values():
            if machine.is_up and machine.has_core and machine.node is not None:
                with world.site.scheduler.on_host(machine.name):
                    machine.node.submit(put, done)
                    machine.node.start_requests(True)
        with trio.move_on_after(RETRY_INTERVAL_S):
            await written.wait()
    return trio.current_time() - began
