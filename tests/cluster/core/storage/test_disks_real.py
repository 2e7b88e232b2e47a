"""Corrupt, rolled-back and full disks: the node stops or does not vote, and the cluster
continues."""

import shutil
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
import trio

from cluster.core.machine import state
from cluster.core.storage.disk_space import POLL_INTERVAL_MIN_S
from tests.cluster.core.storage.damage import caught_up, corrupt
from tests.harness.faults.small_disk import DISK_BYTES, small_disk
from tests.harness.leaders import make_leader, slow_down_elections, stable_leader, status_of
from tests.harness.load import open_load
from tests.harness.membership import add_learner, promote, remove, until_not_a_member
from tests.harness.processes import NAMES, RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import DiskFull, NoLeader, Overloaded, Timeout, Unreachable
from tremula.values.units import as_duration

NEEDLE = b"N" * 300
RECOVERY = ("remove the node", "add it again")
SILENCE_S = 2.0  # more than three election timeouts


@pytest.mark.slow
async def test_a_corrupt_log_prevents_start_until_recovery(tmp_path: Path) -> None:
    """A node with a flipped byte does not start. It logs recovery steps, which work."""
    async with RealCluster(tmp_path) as cluster, cluster.client("a", "b") as client:
        await client.put("needle", NEEDLE)
        await caught_up(cluster, client, "c")
        await cluster.stop("c")
        node = cluster.nodes["c"]
        corrupt(node.data_dir / "raft.db", NEEDLE)
        await node.start()
        assert await node.wait_for_exit() == 1
        log_text = " ".join(node.log().split())
        assert "raft.db is corrupt" in log_text, node.tail()
        assert all(text in log_text for text in RECOVERY), node.tail()
        # Follow the logged steps.
        shutil.move(node.data_dir, tmp_path / "moved-away")
        await remove(client, "c")
        await node.start()
        await add_learner(cluster, client, "c")
        await promote(client, "c")
        async with cluster.client("c") as at_c:
            entry = await at_c.get("needle", level="local")
        assert entry is not None
        assert entry.value == NEEDLE


@pytest.mark.slow
@pytest.mark.parametrize("needle", [NEEDLE, b"SQLite format 3"], ids=["value", "header"])
async def test_a_node_repairs_a_flipped_byte_in_its_state(tmp_path: Path, needle: bytes) -> None:
    """The same process goes on to serve the right value, and keeps the damaged file."""
    async with RealCluster(tmp_path) as cluster, cluster.client("a", "b") as client:
        await client.put("needle", NEEDLE)
        await caught_up(cluster, client, "c")
        await cluster.stop("c")
        node = cluster.nodes["c"]
        corrupt(node.data_dir / "state.db", needle)
        await cluster.start("c")
        async with cluster.client("c") as at_c:
            entry = await at_c.get("needle", level="local")
        assert entry is not None
        assert entry.value == NEEDLE
        assert "repaired the state" in node.log()
        assert (node.data_dir / "state.db.damaged").exists()


@pytest.mark.slow
async def test_a_node_gets_a_deleted_state_back(tmp_path: Path) -> None:
    """Its log is intact, so it has forgotten nothing and stays a voter."""
    settings = "[raft]\nlog_bytes_max = 4194304\n"
    async with RealCluster(tmp_path, settings=settings) as cluster, cluster.client("c") as client:

        async def is_compacted() -> bool:
            await client.put("large", bytes(500_000))
            return bool((await client.status())["log_first_index"] > 1)

        await until(is_compacted)
        await cluster.stop("c")
        (cluster.nodes["c"].data_dir / "state.db").unlink()
        await cluster.start("c")
        assert "repaired the state" in cluster.nodes["c"].log()
        await until(lambda: cluster.has_rows_of_peers("c"))


@pytest.mark.slow
async def test_the_only_node_refuses_a_corrupt_state(tmp_path: Path) -> None:
    """It has no peers to wait for, so it exits and names the remedy."""
    async with RealCluster(tmp_path, "a") as cluster:
        async with cluster.client() as client:
            await client.put("needle", NEEDLE)
        await cluster.stop("a")
        node = cluster.nodes["a"]
        corrupt(node.data_dir / "state.db", NEEDLE)
        await node.start()
        assert await node.wait_for_exit() == 1
        assert "restore a backup" in " ".join(node.log().split()), node.tail()
        assert not (node.data_dir / "damaged").exists()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["older copy", "truncated", "deleted"])
async def test_a_node_that_lost_entries_does_not_vote(tmp_path: Path, fault: str) -> None:
    """A node that lost acknowledged entries cannot form a majority with one other node of three."""
    async with RealCluster(tmp_path) as cluster, cluster.client() as client:
        await caught_up(cluster, client, "c")
        node = cluster.nodes["c"]
        log = node.data_dir / "raft.db"
        await cluster.stop("c")
        shutil.copy(log, tmp_path / "older")
        await cluster.start("c")
        for number in range(20):
            await client.put(f"later/{number}", b"x")
        await caught_up(cluster, client, "c")
        await marked(cluster, "c")
        await cluster.kill("c")
        match fault:
            case "older copy":
                shutil.copy(tmp_path / "older", log)
                log.with_name("raft.db-wal").unlink(missing_ok=True)
            case "truncated":
                log.with_name("raft.db-wal").write_bytes(b"")
            case "deleted":
                log.unlink()
        await node.start()
        await cluster.until_logged("c", "forgot what it may have acknowledged")
        await until_not_a_member(cluster, "c")
        other = "b" if await cluster.leader() == "a" else "a"
        await cluster.kill(other)
        with trio.move_on_after(SILENCE_S):
            with pytest.raises((NoLeader, Timeout)):
                await client.put("must not", b"x", timeout=as_duration(int(SILENCE_S * 2000)))
            raise AssertionError("it responded before it could know that it has no quorum")
        await cluster.start(other)
        await remove(client, "c")
        await add_learner(cluster, client, "c")
        await promote(client, "c")
        assert await client.count("later/", "later0") == 20


@pytest.mark.slow
async def test_an_old_copy_does_not_vote_and_all_disks_can_be_replaced(tmp_path: Path) -> None:
    """Only a has the writes that b's copy has forgotten. It returns on a new disk, as does c."""

    def move_to_new_disk(name: str) -> None:
        node = cluster.nodes[name]
        node.data_dir = shutil.copytree(node.data_dir, tmp_path / f"new-{name}")

    async with RealCluster(tmp_path) as cluster:
        await cluster.stop("b")
        shutil.copytree(cluster.nodes["b"].data_dir, tmp_path / "older")
        await cluster.start("b")
        await cluster.kill("c")
        async with cluster.client("a", "b") as client:
            for number in range(40):
                await client.put(f"later/{number}", b"x")
        await cluster.kill("a", "b")
        cluster.nodes["b"].data_dir = tmp_path / "older"
        for name in "bc":
            await cluster.nodes[name].start()
        status = await until(lambda: cluster.status("b"), "b serves")
        await until(lambda: cluster.status("c"), "c serves")
        async with cluster.client("c") as client:
            with pytest.raises((NoLeader, Timeout)):
                await client.put("must not", b"x", timeout=as_duration(int(SILENCE_S * 1000)))
        assert "is a copy" in status["problem"]
        await cluster.kill("c")
        for name in "ac":
            move_to_new_disk(name)
        await cluster.start("a", "c")
        await cluster.ready("b")
        await cluster.kill("a", "b")
        await cluster.start("b")  # it is no longer a copy, so b and c are a majority
        async with cluster.client("b") as client:
            assert await client.count("later/", "later0") == 40


@pytest.mark.slow
async def test_a_flipped_bit_in_the_write_ahead_file_is_not_kept(tmp_path: Path) -> None:
    """Even a single node gets the right value back, because its Raft log still has the write."""
    async with RealCluster(tmp_path, ["a"]) as cluster:
        node = cluster.nodes["a"]
        wal = node.data_dir / "state.db-wal"
        async with cluster.client() as client:
            # A reader of the earlier state delays the checkpoint.
            with closing(state.connect(node.data_dir / "state.db", is_secondary=True)) as reader:
                reader.execute("BEGIN; SELECT * FROM meta").fetchall()
                await client.put("needle", NEEDLE)

                async def is_written() -> bool:
                    return NEEDLE in wal.read_bytes()

                await until(is_written, "the state is committed")
                with wal.open("r+b") as file:  # in place, because the node is running
                    file.seek(wal.read_bytes().index(NEEDLE))
                    file.write(bytes([NEEDLE[0] ^ 0x10]))
                await cluster.until_logged("a", "state.db is corrupt")
        assert await node.wait_for_exit() == 1
        await cluster.start("a")
        async with cluster.client() as client:
            entry = await client.get("needle")
        assert entry is not None
        assert entry.value == NEEDLE


@pytest.mark.slow
async def test_a_whole_older_directory_is_refused_by_the_leader(tmp_path: Path) -> None:
    """An older copy of the whole directory, including the marker, looks consistent.

    The leader knows what the node had acknowledged and stops it with an explanation. After a
    restart, the node moves the copy aside.
    """
    async with stable_leader(RealCluster(tmp_path)) as cluster, cluster.client() as client:
        leader = await cluster.leader()
        label = "c" if leader != "c" else "a"
        node = cluster.nodes[label]
        await caught_up(cluster, client, label)
        await cluster.stop(label)
        shutil.copytree(node.data_dir, tmp_path / "older")
        await cluster.start(label)
        for number in range(20):
            await client.put(f"later/{number}", b"x")
        await caught_up(cluster, client, label)
        await cluster.kill(label)
        shutil.rmtree(node.data_dir)
        shutil.copytree(tmp_path / "older", node.data_dir)
        await node.start()
        assert await node.wait_for_exit() == 1
        log_text = " ".join(node.log().split())
        assert "an older copy was restored" in log_text, node.tail()
        assert all(text in log_text for text in RECOVERY), node.tail()
        await node.start()
        await until_not_a_member(cluster, label)
        assert (node.data_dir / "forgotten-1" / "state.db").exists()


@pytest.mark.slow
async def test_a_deleted_data_directory_stops_its_node(
    tmp_path: Path,
) -> None:
    """The node logs what happened and what to do, even if there are no writes."""
    async with RealCluster(tmp_path, ["a"]) as cluster:
        node = cluster.nodes["a"]
        shutil.rmtree(node.data_dir)
        assert await node.wait_for_exit() == 1
        assert "is gone: it was deleted, moved or unmounted" in " ".join(node.log().split())


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_full_disk_stops_one_node_and_loses_nothing(tmp_path: Path, role: str) -> None:
    """The node with the full disk stops with an error and the others continue.

    With free space again, it restarts and catches up.
    """
    with small_disk(tmp_path / "disk") as disk:
        cluster = RealCluster(tmp_path)
        cluster.nodes["a"].data_dir = disk.path
        if role == "follower":
            slow_down_elections(cluster)
        async with cluster, cluster.client() as client:
            await make_leader(cluster, "a" if role == "leader" else "b")
            async with open_load(client) as load:
                node = cluster.nodes["a"]
                before = await status_of(cluster, "b")
                disk.fill(node)

                async def has_stopped() -> bool:
                    # The files have room for many of the load's small writes without growing.
                    await client.put("large", bytes(200_000))
                    return not node.running

                await until(has_stopped, "the full disk stops its node")
                assert await node.wait_for_exit() == 1
                assert "cannot write" in " ".join(node.log().split()), node.tail()
                await load.wait_for_writes(200)
                after = await status_of(cluster, await cluster.leader(other_than="a"))
                assert (after["term"] == before["term"]) == (role == "follower")
                disk.clear()
                await cluster.start("a")
                await load.wait_for_writes(100)
            await load.verify()
            await cluster.until_converged()


@pytest.mark.slow
async def test_nearly_full_disks_on_all_nodes_stop_no_node(tmp_path: Path) -> None:
    """Writes that add data are refused, reads and deletes work, and writes resume once there is
    space."""
    with ExitStack() as stack:
        cluster = RealCluster(tmp_path)
        disks = [stack.enter_context(small_disk(tmp_path / f"disk-{name}")) for name in NAMES]
        if not disks[0].is_mounted:
            pytest.skip("only a file system of its own says that it is nearly full")
        for node, disk in zip(cluster.nodes.values(), disks, strict=True):
            node.data_dir = disk.path
        async with cluster, cluster.client() as client:
            await client.put("small", b"1")
            lease, held = await client.leases.grant("1h"), await client.lock("lock").acquire()
            await client.put("leased", b"1", lease=lease)
            for node, disk in zip(cluster.nodes.values(), disks, strict=True):
                disk.fill(node, DISK_BYTES // 8 + (2 << 20))
            for name in NAMES:  # they were filled faster than a node allows for between its polls
                await until(partial(warns_of_disk, cluster, name))
            assert len(await refused(client)) >= 2
            await nothing_else_is_added(client)
            assert await client.get("small") is not None
            await client.delete("small")
            assert await client.leases.renew(lease) == []
            assert await client.leases.revoke(lease) == 1
            await held.release()
            doctor = await cluster.cli("doctor")
            assert "writes are refused" in doctor.stdout
            for disk in disks[1:]:
                disk.clear()

            async def takes() -> bool:
                try:
                    return await client.put("small", b"2") > 0
                except DiskFull:
                    return False

            await until(takes, "writes are taken again")
            assert all(node.running for node in cluster.nodes.values())


async def warns_of_disk(cluster: RealCluster, name: str) -> bool:
    async with cluster.client(name) as client:
        findings = await client.request("doctor.node")
    return any(each["check"] == "disk" and each["level"] != "ok" for each in findings)


async def nothing_else_is_added(client: TrioClient) -> None:
    """Every way to store a payload is refused, and useless requests do not fill the Raft log."""
    value = bytes(200_000)
    for name, args in (
        ("job.submit", ["q", "send", value]),
        ("txn", [[], [["job.submit", "q", "send", value]]]),
        ("respond", [1, value]),
        ("schedule.add", ["s", {"when": "1s"}, [["put", ["k", value]]]]),
        ("hooks.trigger", ["t", value]),
    ):
        with pytest.raises(DiskFull):
            await client.request(name, args)
    for _ in range(100):
        try:
            await client.request("txn", [[["k", "value", "=", value]], []], timeout="20ms")
        except NoLeader, Overloaded, Timeout, Unreachable:  # it may still be reconnecting
            pass


async def refused(client: TrioClient) -> list[str]:
    """Write until a write is refused, and return the nodes that the error names."""
    for number in range(200):
        try:
            await client.put(f"large/{number}", bytes(100_000))
        except DiskFull as error:
            return error.nodes
        # A disk in memory is filled faster than the rate for which a node's polls are made.
        await trio.sleep(POLL_INTERVAL_MIN_S)  # sleep: the rate of writes
    raise AssertionError("the disks are full, and everything was taken")


async def marked(cluster: RealCluster, label: str) -> None:
    """Wait until the lazily written log marker has reached the applied index."""
    status = await status_of(cluster, label)

    async def ask() -> bool:
        mark = (cluster.nodes[label].data_dir / "raft.mark").read_text()
        _, _, index, _ = mark.split()
        return int(index) >= status["applied_index"]  # more entries may have arrived meanwhile

    await until(ask, f"the mark of {label} has followed")
