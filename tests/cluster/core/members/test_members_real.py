"""Membership changes on a running cluster, and the errors for nodes that may not join."""

import json
import shutil
from pathlib import Path

import pytest
import trio

from tests.harness.calls import first_refusal
from tests.harness.leaders import stable_leader, status_of
from tests.harness.load import open_load
from tests.harness.membership import add_learner, promote, roles, until_not_a_member
from tests.harness.ports import HOST
from tests.harness.processes import RealCluster, RealNode, make_ca, make_certificate
from tremula.errors import NoLeader, Rejected


@pytest.mark.slow
async def test_a_node_joins_and_another_leaves_under_load(tmp_path: Path) -> None:
    """A fourth node becomes a learner, a voter and the leader.

    An initial member is removed and added again. No write is lost.
    """
    async with (
        stable_leader(RealCluster(tmp_path, tls=True)) as cluster,
        cluster.client() as client,
    ):
        async with open_load(client) as load:
            joining = cluster.add("d", joins=True)
            await joining.start()
            async with cluster.client("d") as waiting:
                with first_refusal("get"), pytest.raises(NoLeader):
                    await waiting.get("k", level="local")  # its empty state has no tokens
            await add_learner(cluster, client, "d")
            assert (await roles(client))["d"] == "learner"
            await promote(client, "d")
            assert (await roles(client))["d"] == "voter"
            await cli(cluster, "leader", "transfer", "d")
            assert await cluster.leader() == "d"
            await cli(cluster, "member", "remove", "a")  # the client skips its first endpoint
            assert sorted(await roles(client)) == ["b", "c", "d"]
            await until_not_a_member(cluster, "a")
            async with cluster.client("a") as removed:
                with first_refusal("hooks.list"), pytest.raises(NoLeader):
                    await removed.request("hooks.list")  # its handler state is stale
            await add_learner(cluster, client, "a")
            await load.wait_for_writes(100)
        await load.verify()
        await cluster.until_converged()
        assert await refusal(cluster, "member", "remove", "d") == "member_leads"


@pytest.mark.slow
async def test_a_wiped_node_must_be_added_again(tmp_path: Path) -> None:
    """A node that lost its data directory is no member until it was removed and added again."""
    async with stable_leader(RealCluster(tmp_path)) as cluster, cluster.client("a", "b") as client:
        await client.put("before", b"1")
        await cluster.kill("c")
        wiped = cluster.nodes["c"]
        shutil.rmtree(wiped.data_dir)
        await wiped.start()
        await until_not_a_member(cluster, "c")
        await client.put("meanwhile", b"2")
        assert (await client.get("meanwhile")) is not None
        address = f"{HOST}:{wiped.ports.peer}"
        assert await refusal(cluster, "member", "add", "c", address) == "member_exists"
        await cli(cluster, "member", "remove", "c")
        await cli(cluster, "member", "add", "c", address)
        await cluster.ready("c")
        await promote(client, "c")
        assert set((await roles(client)).values()) == {"voter"}
        await cluster.until_converged()


@pytest.mark.slow
async def test_concurrent_removals_keep_a_majority(tmp_path: Path) -> None:
    """Two operators each remove a node through that same node.

    Both get a definite result, and two members remain.
    """
    async with stable_leader(RealCluster(tmp_path)) as cluster:
        leader = await cluster.leader()
        ended: dict[str, object] = {}

        async def operate(name: str) -> None:
            async with cluster.client(name) as client:
                try:
                    ended[name] = await client.request("member.remove", [name, ["a", "b", "c"]])
                except Rejected as refusal:
                    ended[name] = refusal.code

        async with trio.open_nursery() as nursery:
            for name in cluster.nodes:
                if name != leader:
                    nursery.start_soon(operate, name)
        assert {type(result) for result in ended.values()} == {int, str}
        assert {"membership_change_pending", "members_changed"} & set(ended.values())
        async with cluster.client(leader) as client:
            assert len(await client.members()) == 2


@pytest.mark.slow
async def test_duplicate_names_and_foreign_certificates_are_rejected(tmp_path: Path) -> None:
    """A node with a duplicate name and one with a certificate from another CA fail the handshake.

    The real member keeps its connections, and the cluster keeps its leader.
    """
    async with (
        stable_leader(RealCluster(tmp_path, tls=True)) as cluster,
        cluster.client() as client,
    ):
        before = await status_of(cluster, await cluster.leader())
        twin = cluster.add("twin", name="a", joins=True)
        forger = cluster.add("f", joins=True)
        forger.certificates = tmp_path / "forged"
        make_ca(forger.certificates)
        make_certificate(forger.certificates, "f")
        disconnections = cluster.nodes["b"].log().count("peer disconnected peer=a")
        for node in (twin, forger):
            await node.start()
        await cluster.until_logged("twin", "code=duplicate_name")
        await cluster.until_logged("f", "code=tls")
        for node in (twin, forger):
            assert not await is_member(cluster, node)
        assert await client.put("x", b"1") > 0
        assert cluster.nodes["b"].log().count("peer disconnected peer=a") == disconnections
        assert sorted(await roles(client)) == ["a", "b", "c"]
        after = await status_of(cluster, await cluster.leader())
        assert after["term"] == before["term"]


@pytest.mark.slow
async def test_a_node_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    """If nodes of two clusters meet at a reused address, both log the error."""
    async with RealCluster(tmp_path / "other", ["e", "g"]) as other:
        await other.stop("g")
        await other.stop("e")  # a new node joins the first cluster that reaches it
        async with RealCluster(tmp_path / "ours", ["a"]) as ours, ours.client("a") as client:
            joining = ours.add("d", joins=True)
            joining.ports = joining.ports._replace(peer=other.nodes["g"].ports.peer)
            await joining.start()
            await add_learner(ours, client, "d")
            await other.nodes["e"].start()
            await other.until_logged("e", "code=wrong_cluster")
            await ours.until_logged("d", "code=wrong_cluster")


@pytest.mark.slow
async def test_nodes_that_refuse_to_start(tmp_path: Path) -> None:
    """Another node's directory, a locked directory or a port in use gives one message and exit code
    2."""
    async with RealCluster(tmp_path) as cluster:
        await cluster.kill("c")
        cases = {
            "name": "belongs to node 'c', this node is 'd'",
            "lock": "is in use by another process",
            "port": "address already in use",
        }
        nodes = {case: cluster.add(case, name="d", joins=True) for case in cases}
        nodes["name"].data_dir = cluster.nodes["c"].data_dir
        nodes["lock"].data_dir = cluster.nodes["a"].data_dir
        taken = cluster.nodes["a"].ports
        nodes["port"].ports = nodes["port"].ports._replace(peer=taken.peer)
        for node in nodes.values():
            await node.start()
        for case, message in cases.items():
            assert await nodes[case].wait_for_exit() == 2, nodes[case].tail()
            assert message in nodes[case].log().lower().replace("\n", " "), nodes[case].tail()


async def cli(cluster: RealCluster, *arguments: str, via: str = "") -> None:
    """Run a command that must succeed."""
    done = await cluster.cli(*arguments, via=via)
    assert done.returncode == 0, done.stderr


async def refusal(cluster: RealCluster, *arguments: str) -> str:
    """Run a command that must be refused, and return the error code."""
    done = await cluster.cli(*arguments, "--json")
    assert done.returncode == 1, done.stdout
    return str(json.loads(done.stderr)["code"])


async def is_member(cluster: RealCluster, node: RealNode) -> bool:
    status = await cluster.status(node.label)
    return status is not None and status["problem"] is None
