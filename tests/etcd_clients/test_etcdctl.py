"""etcdctl on three nodes, with the leader killed in the middle."""

import signal
from pathlib import Path

import pytest
import trio

from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.ports import JsonClient
from tests.harness.etcd.stores import Store, Tremula
from tests.harness.waiting import until

PROGRAMS = ("etcd",)
TXN = 'value("app/a") = "1"\n\nput app/a 2\nput app/c 3\n\nget app/a\n\n'


@pytest.mark.slow
@pytest.mark.costly
async def test_etcdctl(store: Store, tmp_path: Path) -> None:
    """A watch, a lease, a lock and an election that began under one leader survive its loss."""
    etcdctl = Etcdctl(store.urls, tmp_path)
    assert (await etcdctl("endpoint", "health", "--cluster")).count("is healthy") == 3
    members = (await etcdctl.json("member", "list"))["members"]
    assert sorted(url for each in members for url in each["clientURLs"]) == sorted(store.urls)
    first = (await etcdctl.json("put", "app/a", "1"))["header"]["revision"]
    lease = await etcdctl.grant(600)
    await etcdctl("put", "app/b", "leased", "--lease", lease)
    # The watch is connected to the node that dies, so it must resume after the restart.
    on_leader = Etcdctl([store.urls[await store.leader()]], tmp_path)
    async with (
        on_leader.background("watch", "watch", "--prefix", "app/", f"--rev={first}") as watch,
        etcdctl.background("holder", "lock", "backup", "--ttl=60") as holder,
        etcdctl.background("elected", "elect", "scheduler", "one") as elected,
    ):
        await watch.until_printed("leased")
        await holder.until_printed("backup/")
        await elected.until_printed("one")
        async with (
            etcdctl.background("waiter", "lock", "backup", "--ttl=60", "echo", "mine") as waiter,
            etcdctl.background("candidate", "elect", "scheduler", "two") as candidate,
        ):
            await until(lambda: has_keys(etcdctl, "backup/", 2))
            await until(lambda: has_keys(etcdctl, "scheduler/", 2))
            killed = await store.kill_leader()
            await change_keys(etcdctl, lease, first)
            assert "mine" not in waiter.output()
            assert "two" not in candidate.output()
            assert await holder.stop(signal.SIGINT) == 0
            assert await elected.stop(signal.SIGINT) == 0
            await waiter.until_printed("mine")
            await candidate.until_printed("two")
        await store.start(killed)
        await watch.until_printed("DELETE\napp/c")
        assert " ".join(watch.output().split()) == (
            "PUT app/a 1 PUT app/b leased PUT app/a 2 PUT app/c 3 "
            "DELETE app/b DELETE app/a DELETE app/c"
        )
    # Another member would still start a watch until it has applied the compaction.
    await compact(Etcdctl(store.urls[:1], tmp_path), first)


async def has_keys(etcdctl: Etcdctl, prefix: str, count: int) -> bool:
    return (await etcdctl.json("get", "--prefix", prefix)).get("count") == count


async def change_keys(etcdctl: Etcdctl, lease: str, first: int) -> None:
    """Run a transaction twice, read the past, revoke the lease and delete the rest."""
    assert (await etcdctl("txn", stdin=TXN)).split() == ["SUCCESS", "OK", "OK"]
    assert (await etcdctl("txn", stdin=TXN)).split() == ["FAILURE", "app/a", "2"]
    a, _, c = (await etcdctl.json("get", "--prefix", "app/"))["kvs"]
    assert a["mod_revision"] == c["mod_revision"] == c["create_revision"]
    assert await etcdctl("get", "--prefix", "app/", f"--rev={first}") == "app/a\n1"
    assert "keepalived with TTL(600)" in await etcdctl("lease", "keep-alive", "--once", lease)
    assert "attached keys([app/b])" in await etcdctl("lease", "timetolive", "--keys", lease)
    assert lease in await etcdctl("lease", "list")
    await etcdctl("lease", "revoke", lease)
    assert "already expired" in await etcdctl("lease", "timetolive", lease)
    assert await etcdctl("del", "--prefix", "app/") == "2"


async def compact(etcdctl: Etcdctl, old: int) -> None:
    """Compact, and check that reads and watches of an old revision fail."""
    revision = (await etcdctl.json("put", "last", "1"))["header"]["revision"]
    assert await etcdctl("compaction", str(revision)) == f"compacted revision {revision}"
    for command in ("get", "watch"):
        error = await etcdctl.error(command, "app/a", f"--rev={old}")
        assert "required revision has been compacted" in error


@pytest.mark.slow
@pytest.mark.costly
async def test_etcdctl_maintains_the_cluster(store: Store, tmp_path: Path) -> None:
    """An alarm outlasts its leader, and all members have one hash, also after a defragmentation."""
    etcdctl = Etcdctl(store.urls, tmp_path)
    revision = (await etcdctl.json("put", "a", "1"))["header"]["revision"]
    await etcdctl("put", "a", "2")
    assert (await etcdctl("defrag")).count("Finished defragmenting") == 3
    hashes = await etcdctl.json("endpoint", "hashkv", f"--rev={revision}")
    assert len({each["HashKV"]["hash"] for each in hashes}) == 1
    ids = [each["HashKV"]["header"]["member_id"] for each in hashes]
    assert len({*ids}) == 3

    alarm = {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": ids[0]}
    assert JsonClient(store.ports[0])("maintenance/alarm", **alarm)["alarms"]
    assert "bad leader transferee" in await etcdctl.error("move-leader", "1")
    target = await store.follower()
    assert "Leadership transferred" in await etcdctl("move-leader", f"{ids[target]:x}")
    assert await store.leader() == target
    for url in store.urls:
        member = Etcdctl([url], tmp_path)
        assert await member("alarm", "list") == f"memberID:{ids[0]} alarm:NOSPACE"
        assert "database space exceeded" in await member.error("put", "a", "3")
    assert await etcdctl("alarm", "disarm") == f"memberID:{ids[0]} alarm:NOSPACE"
    assert await etcdctl("alarm", "list") == ""
    await store.until_healthy()
    assert await etcdctl("put", "a", "3") == "OK"

    if isinstance(store, Tremula):
        error = await Etcdctl(store.urls[:1], tmp_path).error("snapshot", "save", "backup.db")
        assert "cluster backup create" in error
        assert not [*await trio.Path(tmp_path).glob("backup.db*")]
