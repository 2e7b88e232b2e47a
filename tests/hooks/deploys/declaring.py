"""Declare the handlers of a fleet, and start nodes with them."""

from typing import Any

from tests.hooks.fleet import Body, Fleet, Node, returns_immediately


def declare(fleet: Fleet, body: Body = returns_immediately, name: str = "h", **keys: Any) -> None:
    """Replace the handlers for the nodes that start or reload next."""
    fleet.handlers = []
    fleet.add_handler(name, body, start="latest", **keys)


async def start(fleet: Fleet, *names: str) -> list[Node]:
    fleet.cluster.set_leader("a")
    nodes = await fleet.start(*names)
    for node in nodes:
        await node.service.wait_settled()
    return nodes
