"""Adding, replacing and stopping members with the commands that an operator uses."""

import json
import shutil
from pathlib import Path

import pytest

from tests.harness.calls import first_refusal, run_cli
from tests.harness.leaders import stable_leader
from tests.harness.load import open_load
from tests.harness.membership import add_learner, remove, roles, until_not_a_member
from tests.harness.ports import HOST, free_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until


async def lose_disk(cluster: RealCluster, label: str) -> None:
    await cluster.kill(label)
    shutil.rmtree(cluster.nodes[label].data_dir)


async def join(cluster: RealCluster, *arguments: str) -> list[str]:
    """Run a `cluster member` command that must succeed, and return the steps that it took."""
    done = await cluster.cli("member", *arguments, "--json")
    assert done.returncode == 0, done.stderr
    return list(json.loads(done.stdout)["steps"])


@pytest.mark.slow
async def test_replace_continues_from_every_step(tmp_path: Path) -> None:
    """The node keeps its list of peers. Its first replacement also has a new address."""
    async with stable_leader(RealCluster(tmp_path)) as cluster, cluster.client("a", "b") as client:
        node = cluster.nodes["c"]
        async with open_load(client, writers=1) as load:
            await lose_disk(cluster, "c")
            for name, error in (("b", "is a voter and responds"), ("c", "empty data directory")):
                refused = await cluster.cli("member", "replace", name, "--wait", "2s")
                assert (refused.returncode, error in refused.stderr) == (1, True), refused.stderr
            assert len(await roles(client)) == 3
            node.ports = free_ports()
            await node.start()
            address = f"{HOST}:{node.ports.peer}"
            steps = await join(cluster, "replace", "c", address)
            assert steps == ["member.remove", "member.add", "member.promote"]
            assert await join(cluster, "replace", "c", address) == []
        await load.verify()
        await lose_disk(cluster, "c")
        await remove(client, "c")
        await node.start()
        await add_learner(cluster, client, "c")
        assert await join(cluster, "add", "c", address, "--promote") == ["member.promote"]
        await lose_disk(cluster, "c")
        await remove(client, "c")
        await node.start()
        assert await join(cluster, "replace", "c") == ["member.add", "member.promote"]
        await cluster.until_converged()


@pytest.mark.slow
async def test_doctor_warns_of_a_founder_that_would_form_a_second_cluster(tmp_path: Path) -> None:
    """The remedy is a configuration with which the node can be replaced."""
    async with RealCluster(tmp_path, "a") as cluster, cluster.client("a") as client:
        assert "join = " not in str(await client.request("doctor.node"))
        node = cluster.add("b", joins=True)
        await node.start()
        await add_learner(cluster, client, "b")
        assert f'join = ["{HOST}:{node.ports.peer}"]' in str(await client.request("doctor.node"))


@pytest.mark.slow
async def test_a_suspended_node_does_not_count_and_a_lost_quorum_is_named(tmp_path: Path) -> None:
    """With the quorum lost, no finding suggests a command that needs one."""
    async with RealCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        first, second = (label for label in cluster.nodes if label != leader)
        async with cluster.client(leader) as client:

            async def tolerates_one() -> bool:
                return bool((await client.request("member.health"))["failure_tolerance"] == 1)

            await until(tolerates_one)
            assert not (await client.request("member.health", [[first, second]]))["ok_to_stop"]
            cluster.pause(first)
            assert not (await client.request("member.health", [[second]]))["ok_to_stop"]
        await lose_disk(cluster, first)
        await lose_disk(cluster, second)
        await cluster.nodes[second].start()
        await until_not_a_member(cluster, second)

        async def is_leaderless() -> bool:
            status = await cluster.status(leader)
            return status is not None and status["leader"] is None

        await until(is_leaderless)
        with first_refusal("member.health"):
            refused = await run_cli(cluster, "member", "ok-to-stop")
        assert refused.returncode == 4, refused.stderr
        report = (await cluster.cli("doctor", "--json")).stdout
        (quorum,) = (each for each in json.loads(report)["findings"] if each["check"] == "quorum")
        assert "cluster node recover" in quorum["remedy"]
        assert "cluster member" not in report
