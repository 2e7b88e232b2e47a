"""Backups of real nodes: under load, on a schedule, and when a node, client or disk fails."""

import json
import os
import random
import resource
import stat
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest
import trio

from cluster.core.machine import state
from cluster.features.backup import archive
from tests.harness.calls import first_refusal
from tests.harness.faults.small_disk import small_disk
from tests.harness.processes import RealCluster, RealNode
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import Malformed, Overloaded, Rejected

pytestmark = pytest.mark.slow


async def fill(client: TrioClient) -> None:
    """Store more than fits into the chunks that a node prepares ahead, and into a pipe."""
    for number in range(12):
        await client.put(f"large/{number}", random.Random(number).randbytes(500_000))


def open_copies(node: RealNode) -> list[str]:
    """Return the copies of the state that take disk space, with or without a name."""
    names = [path.name for path in node.data_dir.iterdir()]
    for link in Path(f"/proc/{node.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            names.append(os.readlink(link))
    return [name for name in names if "state.db.copy" in name]


def metrics(node: RealNode) -> dict[str, float]:
    with urlopen(f"http://127.0.0.1:{node.ports.http}/metrics") as response:
        lines = response.read().decode().splitlines()
    pairs = (line.split() for line in lines if line.startswith("tremula_backup"))
    return {name.removeprefix("tremula_backup_"): float(value) for name, value in pairs}


@asynccontextmanager
async def stalled_backup(cluster: RealCluster) -> AsyncIterator[trio.Process]:
    """Run `backup create -` until it has written a little, and read no more."""
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", "cluster.cli", "backup", "create", "-"],
        stdout=subprocess.PIPE,
        env=cluster.cli_environment(),
    )
    assert process.stdout is not None
    try:
        assert await process.stdout.receive_some(1) == b"t"
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            await process.stdout.aclose()


async def test_a_backup_under_load_is_a_state_that_existed(tmp_path: Path) -> None:
    """Each key has the value of its last write up to the backup's revision, and no later one."""
    writes: dict[int, tuple[str, bytes]] = {}  # by revision
    file, secret = tmp_path / "backup", tmp_path / "passphrase"
    secret.write_text("open sesame\n")
    is_done = False

    async def write(client: TrioClient, rng: random.Random) -> None:
        while not is_done:
            key, value = f"k/{rng.randrange(500)}", rng.randbytes(50)
            writes[await client.put(key, value)] = key, value
            await trio.sleep(rng.random() / 50)  # sleep: the pace of the writes

    async with RealCluster(tmp_path, tls=True) as cluster:
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        async with cluster.client(leader) as client:
            await fill(client)
            async with trio.open_nursery() as nursery:
                for seed in range(4):
                    nursery.start_soon(write, client, random.Random(seed))
                await until(lambda: len(writes) > 100)
                acknowledged = max(writes)
                arguments = "create", str(file), "--passphrase-file", str(secret), "--json"
                created = await cluster.cli("backup", *arguments, via=[follower])
                is_done = True
            assert created.returncode == 0, created.stderr
            events = client.every_event(pattern="hooks.audit.changed", from_revision=acknowledged)
            assert ["backup.start" in repr(event) async for event in events] == [True]
        await until(lambda: not open_copies(cluster.nodes[follower]))
        assert "age_seconds" in metrics(cluster.nodes[follower])
        await cluster.kill(*(name for name in cluster.nodes if name != follower))
        stale = await cluster.cli("backup", "create", "/dev/null", "--local", via=[follower])
        assert stale.returncode == 0, stale.stderr

    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with file.open("rb") as stream:
        manifest = archive.unpack(stream, tmp_path / "state.db", b"open sesame")
    assert json.loads(created.stdout)["revision"] == manifest.revision >= acknowledged
    expected = dict(
        writes[revision] for revision in sorted(writes) if revision <= manifest.revision
    )
    with state.connected(tmp_path / "state.db") as connection:
        state.verify(connection)
        assert state.load(connection).revision == manifest.revision
        assert (
            dict(connection.execute("SELECT key, value FROM kv WHERE key LIKE 'k/%'")) == expected
        )


async def test_failures_of_the_client_and_the_node_leave_nothing_behind(tmp_path: Path) -> None:
    """The client stalls, is killed, loses its pipe and fills its disk. Then the node is killed."""
    folder = tmp_path / "backups"
    folder.mkdir()
    (file := folder / "backup").write_bytes(b"older")
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        node = cluster.nodes["a"]
        await fill(client)

        async with stalled_backup(cluster):  # and then killed
            assert open_copies(node)
            await client.put("meanwhile", b"checkpoints continue")
            state_file = node.data_dir / "state.db"
            await until(lambda: b"checkpoints continue" in state_file.read_bytes())
        await until(lambda: not open_copies(node))

        async with stalled_backup(cluster) as process:
            assert process.stdout is not None
            await process.stdout.aclose()
            assert await process.wait() == 1, "a closed pipe is no success"

        full = await trio.run_process(
            [sys.executable, "-m", "cluster.cli", "backup", "create", file],
            env=cluster.cli_environment(),
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20)),
            check=False,
        )
        assert full.returncode == 1
        assert (list(folder.iterdir()), file.read_bytes()) == ([file], b"older")
        assert "age_seconds" not in metrics(node)

        async with stalled_backup(cluster) as process:
            await cluster.kill("a")
            await cluster.start("a")
            assert process.stdout is not None
            with (tmp_path / "partial").open("wb+") as partial:
                partial.writelines([b"t", *[data async for data in process.stdout]])
                assert await process.wait() == 4
                partial.seek(0)
                with pytest.raises(archive.BackupError):
                    archive.verify(partial)
        assert not open_copies(node)


async def test_downloads_are_limited_in_number_order_and_idle_time(tmp_path: Path) -> None:
    """A backup belongs to one connection, and does not delay a shutdown."""
    async with RealCluster(tmp_path, "a") as cluster:
        node = cluster.nodes["a"]
        async with cluster.client() as one, cluster.client() as two, cluster.client() as three:
            await fill(one)
            await one.request("backup.start")
            await two.request("backup.start")
            with first_refusal("backup.start"), pytest.raises(Overloaded):
                await three.request("backup.start")
            with pytest.raises(Rejected, match="unknown_backup"):
                await three.request("backup.read", [0])
            for name, args in (("backup.read", [2]), ("backup.finish", [])):
                with pytest.raises(Malformed):
                    await one.request(name, args)
            assert await cluster.stop("a") == 0
        node.settings = "[limits.client]\nbackup_idle_s = 0.5\n"
        await cluster.start("a")
        async with cluster.client() as client:
            await client.request("backup.start")
            await until(lambda: metrics(node)["failures_total"] == 1 and not open_copies(node))


async def test_a_backup_gives_way_when_the_disk_of_its_node_fills(tmp_path: Path) -> None:
    """The node releases the copy, refuses the next backup, and keeps serving."""
    with small_disk(tmp_path / "disk") as disk:
        if not disk.is_mounted:
            pytest.skip("this user cannot mount a small disk")
        cluster = RealCluster(tmp_path, "a")
        node = cluster.nodes["a"]
        node.data_dir = disk.path
        async with cluster, cluster.client() as client:
            await client.put("large", random.Random(0).randbytes(1_000_000))
            await client.put("large", random.Random(1).randbytes(1_000_000))
            await fill(client)
            async with stalled_backup(cluster) as process:
                disk.fill(node, left_bytes=8 << 20)
                await until(lambda: not open_copies(node))
                assert process.stdout is not None
                async for _ in process.stdout:
                    pass
                assert await process.wait() == 1
            refused = await cluster.cli("backup", "create", str(tmp_path / "backup"), "--json")
            assert json.loads(refused.stderr)["code"] == "backup_failed"
            disk.clear()
            await client.put("still", b"serving")


async def test_a_schedule_keeps_the_newest_backups_and_reports_failures(tmp_path: Path) -> None:
    """It spares the files of other clusters, and remembers its newest across a restart."""
    folder, secret = tmp_path / "backups", tmp_path / "passphrase"
    settings = '[backup]\ndirectory = "backups"\ninterval = "1s"\nkeep = 2\n'
    settings += 'passphrase_file = "passphrase"\n'
    async with RealCluster(tmp_path, "a", settings=settings) as cluster, cluster.client() as client:
        node = cluster.nodes["a"]

        async def is_failing() -> bool:
            return any(each["check"] == "backup" for each in await client.request("doctor.node"))

        await until(is_failing)  # it never falls back to plaintext
        assert not list(folder.glob("*"))
        folder.mkdir(exist_ok=True)
        (foreign := folder / "tremula-00000000-a-20200101T000000Z.backup").touch()
        secret.write_text("open sesame")
        await until(lambda: node.log().count("backup stored") >= 4)
        assert not await is_failing()
        assert await cluster.stop("a") == 0
        kept = sorted(set(folder.iterdir()) - {foreign})
        assert foreign.exists()
        assert len(kept) in (2, 3), "the node may have stopped just before it deleted one"
        assert str(kept[-2]) in node.log()
        for path in kept:
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            with path.open("rb") as stream:
                assert archive.verify(stream, b"open sesame").encrypted

        node.settings = settings.replace("1s", "1h")
        await cluster.start("a")
        assert metrics(node).keys() == {"age_seconds", "interval_seconds", "failures_total"}


@pytest.mark.slow
async def test_doctor_reports_a_deleted_backup(tmp_path: Path) -> None:
    """An older file does not stand in for it."""
    settings = '[backup]\ndirectory = "backups"\n'
    async with RealCluster(tmp_path, "a", settings=settings) as cluster, cluster.client() as client:
        await cluster.until_logged("a", "backup stored")
        assert "backup is missing" not in str(await client.request("doctor.node"))
        (path,) = (tmp_path / "backups").iterdir()
        path.rename(path.with_stem(path.stem.rpartition("-")[0] + "-20200101T000000Z"))
        assert "backup is missing" in str(await client.request("doctor.node"))
