"""Graceful shutdown of a node. What other nodes wait for comes first, because the process manager
may soon kill this one."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from cluster.core.node.hooks.port import HookPort
from cluster.core.node.reporting import NodeReporter
from cluster.core.server import Server
from cluster.core.system.logs import NodeLog
from hooks.limits import HookLimits

TRANSFER_TIMEOUT_S: Final = 3.0
DRAIN_TIMEOUT_S: Final = 5.0


def seconds_max(limits: HookLimits, has_attempts: bool) -> int:
    """Return how long `shut_down` may take."""
    drain_ms = limits.drain_ms_max if has_attempts else 0
    callbacks_ms = 2 * limits.host_callbacks_ms_max  # in the jobs' processes, then in the hooks'
    bound_ms = drain_ms + limits.settle_ms_max + callbacks_ms
    return round(TRANSFER_TIMEOUT_S + bound_ms / 1000 + DRAIN_TIMEOUT_S)


async def shut_down(
    limits: HookLimits,
    hooks: HookPort,
    server: Server,
    reporting: NodeReporter,
    hand_over: Callable[[], Awaitable[None]],
    log: NodeLog,
) -> None:
    """Transfer the leadership, finish running attempts, and respond to pending requests."""
    attempts = hooks.in_flight
    log.info("stopping", attempts=attempts, seconds_max=seconds_max(limits, attempts > 0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(hooks.stop)
        with trio.move_on_after(limits.drain_ms_max / 1000):
            await hooks.wait_leader_scope_idle()  # or the next leader would run the attempt again
        with trio.move_on_after(TRANSFER_TIMEOUT_S):
            await hand_over()
        await reporting.node_stopped("asked to stop")
    with trio.move_on_after(TRANSFER_TIMEOUT_S):
        await hand_over()  # it may have been elected again in the meantime
    await server.drain(DRAIN_TIMEOUT_S)
