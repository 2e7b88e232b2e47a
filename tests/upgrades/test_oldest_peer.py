"""Programs before release 0.9 are refused, and their clusters move to a served entry version."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from cluster.core.raft.entry_format import SERVED_MIN
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.upgrades import refunding_flows
from tests.upgrades.releases import restart, worker
from tremula.errors import TremulaError, Unreachable

pytestmark = pytest.mark.slow
OUTDATED = [pytest.param(9, marks=pytest.mark.full), SERVED_MIN - 1]
HOLD = {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": str(SERVED_MIN - 1)}


async def run_cli(cluster: RealCluster, release: dict[str, str], *arguments: str) -> str:
    """Run a `cluster` command of a release against node a, and return all that it prints."""
    command = [sys.executable, "-m", "cluster.cli", *arguments]
    done = await trio.run_process(
        [*command, "--endpoints", str(cluster.endpoint("a"))],
        env=os.environ | release,
        capture_stdout=True,
        capture_stderr=True,
        check=False,
    )
    return (done.stdout + done.stderr).decode()


@pytest.mark.parametrize("version", OUTDATED)
async def test_a_majority_upgrades_after_all_nodes_were_stopped(
    tmp_path: Path, version: int
) -> None:
    """Each side refuses the other's clients, and the node that was forgotten learns why."""
    old = previous_release(tmp_path / "release", version)
    async with RealCluster(tmp_path, environment=old) as cluster:
        await run_cli(cluster, old, "kv", "put", "greeting", "hello")
        with pytest.raises(Unreachable, match=r"runs a release before 0\.9"):
            async with cluster.client("a", timeout_ms=1_000) as client:
                await client.status()
        await cluster.kill(*"abc")
        cluster.nodes["a"].environment = cluster.nodes["b"].environment = {}
        await cluster.nodes["c"].start()
        await cluster.nodes["a"].start()
        await cluster.until_logged("c", "'c' runs a release before 0.9")
        await cluster.until_logged("a", "waiting for a majority that runs release 0.9 or later")
        await cluster.kill("c")
        await cluster.nodes["b"].start()
        async with cluster.client("b") as client:
            assert (await client.status())["entry_version"] == SERVED_MIN
            assert await client.get("greeting", bytes) == b"hello"
        assert "upgrade its package" in await run_cli(cluster, old, "kv", "get", "greeting")
        cluster.nodes["c"].environment = {}
        await cluster.start("c")
        await cluster.until_converged()
        await cluster.until_rows_agree()


async def test_a_node_waits_until_the_upgrade_to_0_9_is_confirmed(tmp_path: Path) -> None:
    """It does not end the others' hold, even if it is elected, and they keep serving."""
    held = previous_release(tmp_path / "release", SERVED_MIN) | HOLD
    async with RealCluster(tmp_path, environment=held) as cluster, cluster.client("b") as client:
        await client.put("before", b"1")
        await cluster.stop("a")
        cluster.nodes["a"].environment = HOLD
        await cluster.nodes["a"].start()
        assert await cluster.nodes["a"].wait_for_exit() != 0  # or the others would count on it
        assert "this node holds entry version 15" in cluster.nodes["a"].log()
        cluster.nodes["a"].environment = {}
        await cluster.nodes["a"].start()
        await cluster.until_logged("a", "held back by b, c: remove cluster.hold_entry_version")
        with suppress(TremulaError):
            await client.request("leader.transfer", ["a"])
        await client.put("meanwhile", b"1")
        assert (await client.status())["entry_version"] == SERVED_MIN - 1
        assert await cluster.status("a") is None
        for label in "bc":
            await restart(cluster, label, {key: held[key] for key in held.keys() - HOLD})
        await cluster.ready("a")
        await restart(cluster, "a", HOLD)  # a hold that was left in the file has no effect
        await cluster.until_converged()


async def test_a_run_starts_no_step_while_an_old_format_is_held(tmp_path: Path) -> None:
    """The cluster would refuse to record the step, after its effect."""
    held = previous_release(tmp_path / "release", SERVED_MIN) | HOLD
    calls, log = tmp_path / "calls", tmp_path / "worker.log"
    async with RealCluster(tmp_path, "a", environment=held) as cluster, cluster.client() as client:
        run = await client.start_workflow(refunding_flows.order, str(calls))
        async with worker(cluster, refunding_flows, {}):
            await until(lambda: "run `cluster upgrade confirm`" in log.read_text())
            assert not calls.exists()
            await client.request("upgrade.confirm")
            await until(calls.exists)
        assert (await run.info())["state"] != "dead"


async def test_a_founder_does_not_serve_a_cluster_that_others_have_formed_with_a_hold(
    tmp_path: Path,
) -> None:
    """It has assumed the newest version, which would make it skip the migrations."""
    held = previous_release(tmp_path / "release", SERVED_MIN) | HOLD
    cluster = RealCluster(tmp_path, "abc", environment=held)
    founder = cluster.nodes["a"]
    founder.environment = {
        "TREMULA__RAFT__ELECTION_TIMEOUT_MIN": "1m",
        "TREMULA__RAFT__ELECTION_TIMEOUT_MAX": "2m",
    }
    cluster.initial_members = "bc"
    await founder.start()
    async with cluster:
        assert await founder.wait_for_exit() != 0
        assert "formed this cluster with entry version 15" in founder.log()
        await founder.start()
        await cluster.until_logged("a", "held back by b, c")
        for label in "bc":
            await cluster.stop(label)
            cluster.nodes[label].environment = {}  # only nodes of one release compare their rows
        await cluster.start("b", "c")
        await cluster.until_converged()
        await cluster.until_rows_agree()


async def test_a_state_that_is_rebuilt_from_the_log_passes_through_its_versions(
    tmp_path: Path,
) -> None:
    """An initial member must not assume the newest format again, and so skip the migrations."""
    old = previous_release(tmp_path / "release", SERVED_MIN - 1)
    async with RealCluster(tmp_path, environment=old) as cluster:
        await run_cli(cluster, old, "job", "submit", "mail", "send")
        await cluster.kill(*"abc")
        for file in cluster.nodes["c"].data_dir.glob("state.db*"):
            file.unlink()
        for node in cluster.nodes.values():
            node.environment = {}
        await cluster.start(*"abc")
        await cluster.until_converged()
        await cluster.until_rows_agree()
