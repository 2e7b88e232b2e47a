"""What a node knows of where clients reach the others."""

from cluster.config import parse_address
from cluster.members.client_addresses import NODES_MAX, ClientAddresses
from cluster.raft.membership import Member
from hooks.registry import HookContext, hook
from simulation.testing import Cluster, SimulatedCluster

MEMBERS = [Member(name, f"uid-{name}", f"{name}.example:7471", "voter") for name in "abc"]


def book() -> ClientAddresses:
    return ClientAddresses("a", "uid-a", parse_address("10.0.0.1:7470"))


def test_each_says_it_of_itself() -> None:
    """The newest counts, and of a name only the directory that is the member."""
    known = book()
    known.record("b", "uid-b", "10.0.0.2:7470")
    known.record("b", "uid-b", "10.0.0.22:7470")
    known.record("c", "another", "10.0.0.3:7470")
    known.record("c", "uid-c", "no address")
    known.record("a", "uid-a", "10.0.0.9:7470")
    assert known.find(MEMBERS) == {"a": "10.0.0.1:7470", "b": "10.0.0.22:7470"}
    assert known.advertisement() == ["a", "uid-a", "10.0.0.1:7470"]


def test_who_listens_everywhere_is_where_its_peers_reach_it() -> None:
    """Nobody can dial 0.0.0.0."""
    known = ClientAddresses("a", "uid-a", parse_address("0.0.0.0:7470"))
    known.record("b", "uid-b", "[::]:7480")
    assert known.find(MEMBERS) == {"a": "a.example:7470", "b": "b.example:7480"}


def test_nodes_that_come_and_go_fill_no_memory() -> None:
    """The oldest are forgotten, this node never."""
    known = book()
    for number in range(NODES_MAX + 5):
        known.record("b", f"uid-{number}", "10.0.0.2:7470")
    known.record("b", "uid-b", "10.0.0.2:7470")
    assert len(known._known) <= NODES_MAX + 1
    assert known.find(MEMBERS) == {"a": "10.0.0.1:7470", "b": "10.0.0.2:7470"}


@hook("never")
def idle(context: HookContext) -> None:
    """The fixture runs handlers, also where nobody needs one."""


def test_every_node_knows_where_clients_reach_the_others() -> None:
    """Also one that came back at another time than the rest."""

    async def scenario(cluster: Cluster) -> None:
        cluster.crash("b")
        await cluster.sleep(1)
        cluster.restart("b")
        expected = {name: f"{name}:7470" for name in "abc"}

        async def all_known() -> bool:
            async with cluster.client() as client:
                return bool((await client.status())["client_addresses"] == expected)

        await cluster.eventually(all_known)

    SimulatedCluster(0).run(scenario, hooks=[idle])
