"""New handlers get the events of their node's start, and no earlier ones."""

import pytest

from hooks.execution.service import HookService
from simulation.testing import Cluster, SimulatedCluster
from simulation.testing.handlers import HookModules
from tests.harness.waiting import until
from tremula import HookContext, hook

pytestmark = pytest.mark.slow

STARTED = "hooks.system.node_started"
ELECTED = "hooks.cluster.leader_elected"


@hook(STARTED, scope="node")
async def started_here(context: HookContext) -> None: ...


@hook(STARTED)
async def started(context: HookContext) -> None: ...


@hook(ELECTED, scope="node")
async def elected_here(context: HookContext) -> None: ...


def handled(cluster: Cluster, handler: str, node: str | None = None) -> set[int]:
    return {each.revision for each in cluster.attempts(handler) if node in (None, each.node)}


def logged(cluster: Cluster, topic: str) -> set[int]:
    return {event.revision for event in cluster.events(topic)}


@pytest.mark.parametrize(("seed", "nodes"), [(0, 1), (1, 3), (2, 3), (3, 3), (4, 5)])
def test_the_first_handlers_get_the_start_of_their_nodes(seed: int, nodes: int) -> None:
    """They do not get the first election, which precedes their registration."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(5)
        assert len(logged(cluster, STARTED)) == nodes
        assert handled(cluster, "started") == logged(cluster, STARTED)
        for event in cluster.events(STARTED):
            assert event.revision in handled(cluster, "started_here", event.data[0])
        assert min(logged(cluster, ELECTED)) not in handled(cluster, "elected_here")

    SimulatedCluster(seed).run(scenario, hooks=[started, started_here, elected_here], nodes=nodes)


def test_a_handler_added_by_a_restart_gets_only_that_start() -> None:
    """The log of this cluster has nothing but its start-up."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(5)
        earlier = logged(cluster, STARTED)
        node = cluster.names[0]
        cluster.crash(node)
        cluster._run.modules = HookModules([elected_here, started, started_here], {})
        cluster.restart(node)
        await cluster.sleep(10)
        (restart,) = logged(cluster, STARTED) - earlier
        assert handled(cluster, "started") == handled(cluster, "started_here") == {restart}

    SimulatedCluster(0).run(scenario, hooks=[elected_here])


@pytest.mark.parametrize("can_register", [True, False])
def test_a_node_is_ready_once_its_new_handler_gets_events(
    can_register: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A registration that never ends only delays its readiness."""

    async def scenario(cluster: Cluster) -> None:
        (name,) = cluster.names
        machine = cluster._machine(name)
        machine.crash()
        await machine.wait_exited()
        cluster._run.modules = HookModules([elected_here, started], {})
        if not can_register:
            monkeypatch.setattr(HookService, "has_groups", False)
        machine.start()
        cluster.slow_disk(name, 0.1)
        await until(lambda: machine.node and machine.node.readiness_problem() is None)
        assert machine.node is not None
        query = "SELECT count(*) FROM consumer_groups WHERE name = 'hook.started'"
        assert machine.node.machine.connection.execute(query).get == 1

    SimulatedCluster(0).run(scenario, hooks=[elected_here], nodes=1)


def test_a_node_that_joins_gets_only_its_own_start() -> None:
    """It replaces a node of the same name, whose groups were removed with it."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(5)
        earlier = logged(cluster, STARTED)
        attempts = len(cluster.attempts())
        node = next(name for name in cluster.names if name != cluster.leader)
        machine = cluster._machine(node)
        machine.crash()
        await machine.wait_exited()
        machine.wipe()
        async with cluster.client() as client:
            await client.request("member.remove", [node])
            machine.start()
            await cluster.sleep(5)
            await client.request("member.add", [node, cluster._run.site.addresses.current[node]])
        await cluster.sleep(10)
        (start,) = logged(cluster, STARTED) - earlier
        new = cluster.attempts()[attempts:]
        assert [each.revision for each in new if each.node == node] == [start]

    SimulatedCluster(0).run(scenario, hooks=[started_here])
