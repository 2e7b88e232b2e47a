"""Until the data format changes, the last release can take over every file of this one."""

import json
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import state
from cluster.core.machine.operations import VERSION
from tests.fuzz.examples import prepare
from tests.harness.membership import add_learner, promote, remove
from tests.harness.ports import HOST, free_ports
from tests.harness.previous_release import ENTRY_VERSION, previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.upgrades.releases import restart
from tremula.client import TrioClient
from tremula.errors import Rejected, TremulaError
from tremula.requests import REQUESTS, Kind

HOLD = {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": str(ENTRY_VERSION)}
SHORT_LOG = "[raft]\nlog_bytes_max = 4194304\n"
NOT_SENT = ("upgrade.confirm", "leader.transfer", "member.remove", "certificate_role.set")


async def send_every_request(client: TrioClient) -> None:
    """Send the example of each request. Those of the new format must be refused harmlessly."""

    async def send(name: str, *arguments: Any) -> Any:
        if REQUESTS[name].since > ENTRY_VERSION or name == "put":  # some puts have a lease
            with suppress(Rejected):
                await client.request(name, arguments)
            return None
        return await client.request(name, arguments)

    examples = await prepare(send, f"{HOST}:{free_ports().http}")
    for row in sorted(REQUESTS.values(), key=lambda row: row.name.endswith((".remove", ".delete"))):
        if row.changes_state and row.kind is not Kind.INTERNAL and row.name not in NOT_SENT:
            with suppress(TremulaError):
                await client.request(row.name, examples.get(row.name, []), timeout="5s")
            with suppress(TremulaError):
                await client.request("veto.remove", ["size"])  # it would refuse later examples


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
async def test_a_held_cluster_rolls_back_and_forward(tmp_path: Path) -> None:
    """Every request is sent to a new leader, and must leave an old follower with the same state.

    New tables must stay as they were created, because the last release does not maintain them.
    """
    old = previous_release(tmp_path / "release")
    async with RealCluster(tmp_path, tls=True, settings=SHORT_LOG, environment=old) as cluster:
        nodes = cluster.nodes
        for label in "ab":
            await restart(cluster, label, HOLD)
        async with cluster.client("a") as client:
            await until(lambda: _lead(client, "a"))
            await send_every_request(client)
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

        nodes["c"].environment = HOLD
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
            await restart(cluster, label, HOLD)
        status = json.loads((await cluster.cli("upgrade", "status", "--json")).stdout)
        assert status["entry_version"] == ENTRY_VERSION
        confirmed = await cluster.cli("upgrade", "confirm", "--json")
        assert json.loads(confirmed.stdout) == {"entry_version": VERSION}
        async with cluster.client() as client:
            await client.request("lease.grant", [60_000])
        await cluster.until_converged()
        await cluster.until_rows_agree()


@pytest.mark.slow
async def test_a_new_cluster_can_include_the_last_release(tmp_path: Path) -> None:
    """Its initial members begin with the same format."""
    cluster = RealCluster(tmp_path, environment=HOLD)
    cluster.nodes["c"].environment = previous_release(tmp_path / "release")
    async with cluster, cluster.client("a") as client:
        await until(lambda: _lead(client, "a"))
        await client.put("k", b"1")
        assert (await client.status())["entry_version"] == ENTRY_VERSION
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
