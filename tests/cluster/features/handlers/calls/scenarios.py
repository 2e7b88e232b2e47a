"""Run handlers in a state machine, or `desk` on simulated nodes."""

from collections.abc import Awaitable, Callable
from typing import Any

from pubsub import group_reads
from simulation.testing import Cluster, SimulatedCluster
from tests.cluster.features.handlers.calls import desk as module
from tests.cluster.features.handlers.calls.desk import Step, desk
from tests.harness.entries import Driver
from tests.hooks.workbench import definition
from tremula import Effect, TrioClient


def deploy(driver: Driver, *names: str, **policy: Any) -> None:
    handlers = [definition(name=name, pattern="t", partitions=1, **policy) for name in names]
    driver.do("hook.register", "node", [[each.policy(), True, None] for each in handlers])
    for name in names:
        driver.do("group.define", f"hook.{name}", "t", 1, "latest", 0)


def commit(driver: Driver, name: str, *effects: Effect) -> None:
    """Complete a new event with these effects."""
    revision = driver.do("publish", "t", None, b"")
    driver.do("group.join", f"hook.{name}", name, 60_000)
    (owned,) = group_reads.assignments(driver.connection, name)
    row = [0, owned.token, revision, [], False, 1, []]
    unit = [0, revision, [each.to_wire() for each in effects]]
    assert driver.do("group.checkpoint", f"hook.{name}", name, [row], [unit]) == []
    driver.do("group.leave", name)


def simulated(
    test: Callable[[Cluster, TrioClient], Awaitable[None]], nodes: int = 1
) -> Callable[[], None]:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await test(cluster, client)

    def run() -> None:
        SimulatedCluster(1).run(scenario, hooks=[module], nodes=nodes)

    return run


async def total(client: TrioClient, key: str = "a", **step: Any) -> int:
    return (await client.call(desk, Step(**step), key=key)).value
