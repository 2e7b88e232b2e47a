"""Register handlers and define their groups in a state machine."""

from typing import Any

from hooks.configuration.definition import HandlerDefinition, HandlerType
from tests.harness.entries import Driver
from tremula.events.topics import Pattern


def policy(name: str = "audit", **keys: Any) -> dict[str, Any]:
    """Return the policy of a handler, by default one for `orders.>`."""
    pattern = Pattern(keys.pop("pattern", "orders.>"))
    given = {"name": name, "pattern": pattern, "type": HandlerType.IN_PROCESS, **keys}
    return HandlerDefinition(**given).policy()


def register(driver: Driver, node: str, *policies: dict[str, Any]) -> Any:
    """Register `policies` as the node's complete set of handlers, all enabled and loaded."""
    return driver.do("hook.register", node, [[item, True, None] for item in policies])


def define(driver: Driver, group: str, partitions: int = 16) -> None:
    """Define a handler's group, as a node's hook service does."""
    floor = driver.do("group.define", group, "orders.>", partitions, "latest", 0)
    assert isinstance(floor, int)
