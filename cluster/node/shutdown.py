"""The end of a node that was asked to stop: what others wait for comes first, since whoever stops
a node may soon kill it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from cluster.node.reporting import Reporting
from cluster.server import Server

if TYPE_CHECKING:
    from cluster.node.node import Node

HAND_OVER_S: Final = 3.0
DRAIN_S: Final = 5.0


async def finish(node: Node, server: Server, reporting: Reporting) -> None:
    """Hand over the leadership, finish the handlers' attempts, and answer what is under way."""
    limits, attempts = node.config.limits.hooks, node.hooks.in_flight
    bound_ms = limits.settle_ms_max + (limits.drain_ms_max if attempts else 0)
    seconds_max = round(HAND_OVER_S + bound_ms / 1000 + DRAIN_S)
    node.log.info("stopping", attempts=attempts, seconds_max=seconds_max)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.hooks.stop)
        with trio.move_on_after(limits.drain_ms_max / 1000):
            await node.hooks.wait_free_to_follow()  # the next leader would run it again
        await _hand_over(node)
        await reporting.node_stopped("asked to stop")
    await _hand_over(node)  # the others may have elected it again meanwhile
    await server.drain(DRAIN_S)


async def _hand_over(node: Node) -> None:
    """A leader that stops lets another take over first (thesis §3.10)."""
    core = node.core
    if core is not None and core.is_leader and len(core.members.voters) > 1:
        with trio.move_on_after(HAND_OVER_S):
            await node.administer("transfer", None)
