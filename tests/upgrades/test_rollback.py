"""While the data format is held back, the last release can take over every file of this one."""

import json
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import state
from cluster.core.machine.idempotency import KEYS_SINCE
from cluster.core.machine.operations import VERSION
from tests.fuzz.examples import prepare
from tests.harness.membership import add_learner, promote, remove
from tests.harness.ports import HOST, free_ports
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.upgrades.releases import restart
from tremula.client import TrioClient
from tremula.errors import Rejected, TremulaError
from tremula.requests import REQUESTS, Kind

OLDER_FORMAT = VERSION - 1
HOLD = {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": str(OLDER_FORMAT)}
NEVER_LEADS = {
    "TREMULA__RAFT__ELECTION_TIMEOUT_MIN": "1m",
    "TREMULA__RAFT__ELECTION_TIMEOUT_MAX": "2m",
}
OLDER_VERSIONS = [
    pytest.param(version, marks=pytest.mark.full) for version in range(9, OLDER_FORMAT)
]
SHORT_LOG = "[raft]\nlog_bytes_max = 4194304\n"
NOT_SENT = ("upgrade.confirm", "leader.transfer", "member.remove", "certificate_role.set")


async def send_every_request(client: TrioClient, entry_version: int) -> None:
    """Send the example of each request. Those of the new format must be refused harmlessly."""

    async def send(name: str, *arguments: Any) -> Any:
        if REQUESTS[name].since > entry_version or name == "put":  # some puts have a lease
            with suppress(Rejected):
                await client.request(name, arguments)
            return None
        if name == "webhook.create":  # release 0.2 cannot evaluate conditions here
            arguments[0].pop("filter")
        return await client.request(name, arguments)

    examples = await prepare(send, f"{HOST}:{free_ports().http}")
    for row in sorted(REQUESTS.values(), key=lambda row: row.name.endswith((".remove", ".delete"))):
        if row.changes_state and row.kind is not Kind.INTERNAL and row.name not in NOT_SENT:
            with suppress(TremulaError):
                await client.request(row.name, examples.get(row.name, []), timeout_ms=5_000)
            with suppress(TremulaError):
                await client.request("veto.remove", ["size"])  # it has a condition


def read_tables(data_dir: Path) -> dict[str, tuple[str, list[Any]]]:
    """Return the definition and the rows of each table of a stopped node."""
    with closing(state.connect(data_dir / "state.db")) as connection:
        tables = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
        return {
            name: (
                repr(connection.execute(f"PRAGMA table_xinfo({name})").fetchall()),
                connection.execute(f"SELECT * FROM {name}").fetchall(),
            )
            for (name,) in tables.fetchall()
        }


@pytest.mark.slow
@pytest.mark.parametrize("version", [*OLDER_VERSIONS, OLDER_FORMAT])
async def test_rollback_works_until_the_upgrade_is_confirmed(tmp_path: Path, version: int) -> None:
    """Every request is sent to a new leader, and must leave an old follower with the same state.

    New tables must stay as they were created, because the last release does not maintain them.
    """
    old = previous_release(tmp_path / "release", version)
    hold = dict.fromkeys(HOLD, str(version))
    async with RealCluster(tmp_path, tls=True, settings=SHORT_LOG, environment=old) as cluster:
        nodes = cluster.nodes
        for label in "ab":
            await restart(cluster, label, hold)
        async with cluster.client("a") as client:
            await until(lambda: _lead(client, "a"))
            with pytest.raises(Rejected) as refusal:
                await client.request("upgrade.confirm")
            assert refusal.value.code == "upgrade_incomplete"
            await send_every_request(client, version)
        await cluster.until_converged()
        await cluster.until_rows_agree("a", "b")  # the old node abstains
        for label in "abc":
            await cluster.stop(label)
        new_tables, old_tables = read_tables(nodes["a"].data_dir), read_tables(nodes["c"].data_dir)
        with closing(state.open_state(state.MEMORY)) as empty:
            for name, (columns, rows) in new_tables.items():
                if name in old_tables:
                    assert columns == old_tables[name][0], name
                else:
                    assert rows == empty.execute(f"SELECT * FROM {name}").fetchall(), name

        nodes["c"].environment = hold
        await cluster.start(*"abc")
        async with cluster.client("a") as client:
            await until(lambda: _lead(client, "a"))
            await _replace_from_snapshot(cluster, client, "b", old)
        await cluster.kill("a", "c")
        nodes["a"].environment = nodes["c"].environment = old
        await cluster.start("a", "c")
        async with cluster.client() as client:
            await client.put("rolled/back", b"1")
        await cluster.until_converged()

        for label in "abc":
            await restart(cluster, label, hold)
        status = json.loads((await cluster.cli("upgrade", "status", "--json")).stdout)
        assert (status["entry_version"], status["state"]) == (version, "held")
        confirmed = await cluster.cli("upgrade", "confirm", "--json")
        assert json.loads(confirmed.stdout) == {"entry_version": VERSION}
        async with cluster.client() as client:
            await client.request("lease.grant", [60_000])
        await cluster.until_converged()
        await cluster.until_rows_agree()
        await cluster.stop("c")
        nodes["c"].environment = old
        await nodes["c"].start()
        assert await nodes["c"].wait_for_exit() != 0


@pytest.mark.slow
async def test_a_new_cluster_with_a_hold_can_include_the_last_release(tmp_path: Path) -> None:
    """Without the hold, its initial members would begin with the newest format."""
    cluster = RealCluster(tmp_path, environment=HOLD)
    cluster.nodes["c"].environment = previous_release(tmp_path / "release", OLDER_FORMAT)
    async with cluster, cluster.client("a") as client:
        await until(lambda: _lead(client, "a"))
        await client.put("k", b"1")
        assert (await client.status())["entry_version"] == OLDER_FORMAT
        await cluster.until_converged()


@pytest.mark.slow
async def test_a_state_that_is_rebuilt_from_the_log_has_the_clusters_format(tmp_path: Path) -> None:
    """An initial member must not assume the newest format again, and so skip the migrations."""
    async with RealCluster(tmp_path, environment=HOLD) as cluster:
        await cluster.until_converged()
        await cluster.stop("c")
        for file in cluster.nodes["c"].data_dir.glob("state.db*"):
            file.unlink()
        cluster.nodes["c"].environment = {}
        await cluster.start("c")
        async with cluster.client("c") as client:
            await client.put("k", b"1")
            assert (await client.status())["entry_version"] == OLDER_FORMAT


@pytest.mark.slow
@pytest.mark.parametrize("version", [pytest.param(10, marks=pytest.mark.full), OLDER_FORMAT])
async def test_a_new_cluster_of_two_releases_agrees_without_a_hold(
    tmp_path: Path, version: int
) -> None:
    """The new node never stands for election, so the old one keeps running.

    It assumes the newest format, and so proposes operations that the leader does not know.
    """
    cluster = RealCluster(tmp_path, "ab", tls=True)
    cluster.nodes["a"].environment = NEVER_LEADS
    cluster.nodes["b"].environment = previous_release(tmp_path / "release", version)
    # If b stepped down while a stalls, a would refuse to vote for a minute.
    cluster.nodes["b"].settings = "[raft]\nelection_timeout_max = '4s'\n"
    async with cluster, cluster.client("a") as client:
        findings = str(await client.request("doctor.node"))
        assert f"b does not support entry version {VERSION}" in findings
        if version < KEYS_SINCE:
            with pytest.raises(TremulaError):
                await client.request("idempotent", ["once", b"", "put", ["k", b"1"]])
        await send_every_request(client, version)
        await cluster.until_converged()


async def _lead(client: TrioClient, name: str) -> bool:
    with suppress(TremulaError):
        await client.request("leader.transfer", [name])
    return bool((await client.status())["role"] == "leader")


async def _replace_from_snapshot(
    cluster: RealCluster, client: TrioClient, label: str, environment: dict[str, str]
) -> None:
    await cluster.kill(label)
    shutil.rmtree(cluster.nodes[label].data_dir)
    await remove(client, label)

    async def is_compacted() -> bool:
        await client.put("large", bytes(500_000))
        return bool((await client.status())["log_first_index"] > 1)

    await until(is_compacted)
    cluster.nodes[label].environment = environment
    await cluster.nodes[label].start()
    await add_learner(cluster, client, label)
    await promote(client, label)
