"""Tests for how a node tracks the client addresses of the other members."""

import pytest

from cluster.core.members.client_addresses import NODES_MAX, ClientAddresses
from cluster.core.raft.membership import Member
from simulation.testing import Cluster, SimulatedCluster
from tremula.net.address import parse_address
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

MEMBERS = [Member(name, f"uid-{name}", f"{name}.example:7471", "voter") for name in "abc"]


def book() -> ClientAddresses:
    return ClientAddresses("a", "uid-a", parse_address("10.0.0.1:7470"))


def test_latest_client_address_of_each_member_is_used() -> None:
    """Each member's latest valid client address is used, and only if the uid matches."""
    known = book()
    known.record("b", "uid-b", "10.0.0.2:7470")
    known.record("b", "uid-b", "10.0.0.22:7470")
    known.record("c", "another", "10.0.0.3:7470")
    known.record("c", "uid-c", "no address")
    known.record("a", "uid-a", "10.0.0.9:7470")
    assert known.find(MEMBERS) == {"a": "10.0.0.1:7470", "b": "10.0.0.22:7470"}
    assert known.advertisement() == ["a", "uid-a", "10.0.0.1:7470"]


def test_wildcard_host_is_replaced_with_the_peer_host() -> None:
    """A wildcard host, which cannot be dialed, is replaced with the host of the peer address."""
    known = ClientAddresses("a", "uid-a", parse_address("0.0.0.0:7470"))
    known.record("b", "uid-b", "[::]:7480")
    assert known.find(MEMBERS) == {"a": "a.example:7470", "b": "b.example:7480"}


def test_number_of_tracked_nodes_is_bounded() -> None:
    """The oldest entries are evicted at the limit, but never the node's own."""
    known = book()
    for number in range(NODES_MAX + 5):
        known.record("b", f"uid-{number}", "10.0.0.2:7470")
    known.record("b", "uid-b", "10.0.0.2:7470")
    assert len(known._known) <= NODES_MAX + 1
    assert known.find(MEMBERS) == {"a": "10.0.0.1:7470", "b": "10.0.0.2:7470"}


@hook("never")
def idle(context: HookContext) -> None:
    """Do nothing; the fixture requires a handler even if the test does not."""


@pytest.mark.slow
def test_status_lists_all_client_addresses() -> None:
    """Status lists the client address of every member, including one that restarted."""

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
