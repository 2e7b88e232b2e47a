"""Locks, semaphores and elections through the three clients and the command line."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

from tests.cluster.client_cluster import Cluster, client_of, cluster_of
from tests.harness.cli_node import run
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tremula import testing
from tremula.client import TrioClient, blocking
from tremula.client import asyncio as in_asyncio
from tremula.effects import put
from tremula.errors import LockLost, LockTimeout, Rejected, Vetoed


def stored(cluster: Cluster, table: str = "lock_contenders") -> int:
    """Count the rows of a table."""
    return int(cluster.node.machine.connection.execute(f"SELECT count(*) FROM {table}").get)


@pytest.mark.idle_clock
@pytest.mark.parametrize("limit", [1, 3])
async def test_tasks_that_share_a_semaphore_take_turns(limit: int) -> None:
    """They get it in order, each with one operation to acquire and one to release."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        semaphore, go = client.semaphore("x", limit, ttl="1h"), trio.Event()
        order: list[int] = []

        async def take(number: int) -> None:
            async with semaphore:
                order.append(number)
                await go.wait()

        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(take, number)
                await until(lambda number=number: stored(cluster) > number)
            await until(lambda: len(order) == limit)
            assert await client.locks() == [("x", "semaphore", limit, limit, 6 - limit)]
            cluster.cut()
            go.set()
        assert order == list(range(6)) or (limit > 1 and sorted(order) == list(range(6)))
        assert stored(cluster, "leases") == 0
        counts = cluster.node.machine.operations
        assert [counts[name][0] for name in ("lock.acquire", "lease.revoke")] == [6, 0]


@pytest.mark.idle_clock
async def test_a_waiter_that_gives_up_leaves_nothing_behind() -> None:
    """That holds for a try, a timeout, and a cancellation while its request is in flight."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        async with client.lock("x", timeout="1ms"):
            assert await client.lock("x").try_acquire() is None
            with pytest.raises(LockTimeout):
                await client.lock("x", timeout="50ms").acquire()
            with pytest.raises(Rejected, match="limit of 1"):
                await client.semaphore("x", 2).acquire()
            with trio.move_on_after(0):
                await client.lock("x").acquire()
            assert (stored(cluster), stored(cluster, "leases")) == (1, 1)
        assert stored(cluster, "kv") == 0


@pytest.mark.idle_clock
@pytest.mark.parametrize(
    "cause", ["delete", "lease.revoke", pytest.param("no leader", marks=pytest.mark.slow)]
)
async def test_a_loss_cancels_the_block(cause: str) -> None:
    """A holder that cannot renew is cancelled before its lease can expire."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        held = await client.lock("x", ttl="1s").acquire()

        async def work() -> None:
            async with held:
                try:
                    if cause == "no leader":
                        cluster.node.leader = None
                    else:
                        await client.request(cause, [held.key if cause == "delete" else held.lease])
                    await trio.sleep_forever()
                finally:
                    assert trio.current_time() < held.deadline

        with pytest.raises(LockLost):
            await work()
        assert held.lost


@pytest.mark.idle_clock
@pytest.mark.idle_clock
async def test_a_waiter_that_could_not_renew_queues_again() -> None:
    """An outage costs it only its place."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        first = await client.lock("x", ttl="1h").acquire()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.lock("x", ttl="500ms").acquire)
            await until(lambda: stored(cluster) == len(client.open_leases) == 2)
            cluster.node.leader = None
            await until(lambda: len(client.open_leases) == 1)
            cluster.node.leader = "a"
            await first.release()
        assert cluster.node.machine.operations["lock.acquire"][0] >= 3


@pytest.mark.slow
def test_a_waiter_outlasts_an_outage_that_fails_its_requests() -> None:
    """One with a timeout still gets LockTimeout."""

    async def scenario(cluster: testing.Cluster) -> None:
        async def give_up() -> None:
            with pytest.raises(LockTimeout):
                await client.lock("x", ttl="2s", timeout="5s").acquire()

        async with cluster.client() as client, trio.open_nursery() as nursery:
            first = await client.lock("x", ttl="1h").acquire()
            nursery.start_soon(client.lock("x", ttl="2s").acquire)
            nursery.start_soon(give_up)
            await cluster.sleep(1)
            cluster.crash(*cluster.names)
            await cluster.sleep(5 + client.dispatcher.options.timeout_ms / 1000)
            cluster.restart(*cluster.names)
            await first.release()

    testing.SimulatedCluster(1).run(scenario)


@pytest.mark.idle_clock
async def test_an_observer_sees_each_leader_and_value() -> None:
    """Waiters and nested names do not concern it."""

    async def campaign(client: TrioClient) -> None:
        await client.election("web").campaign("b").acquire()

    async with cluster_of(1) as cluster, client_of(cluster) as client:
        election = client.election("web")
        async with aclosing(election.observe()) as leaders, trio.open_nursery() as nursery:

            async def next_value() -> bytes | None:
                leader = await anext(leaders)
                return leader and leader.value

            assert await next_value() is None
            async with election.campaign("a") as leadership, client.lock("web/nested"):
                assert await next_value() == b"a"
                nursery.start_soon(campaign, client)
                await until(lambda: stored(cluster) == 3)
                await leadership.proclaim("a2")
                await leadership.proclaim("a3")
                assert [await next_value(), await next_value()] == [b"a2", b"a3"]
            assert await next_value() == b"b"
            with pytest.raises(LockLost):
                await leadership.proclaim("late")
            await client.put((await election.leader()).key, "no lease")
            assert await next_value() is None


def test_threads_exclude_each_other_and_learn_of_a_loss(endpoint: str) -> None:
    """A blocking holder can check, its writes are fenced, and it gets an error on exit."""
    with blocking.open_client(endpoint) as client:
        lock, inside = client.lock("threads"), threading.Lock()

        def work(_: int) -> int:
            with lock as held:
                assert inside.acquire(blocking=False)
                assert client.txn([held.fence], [put("counter", b"")]).succeeded
                inside.release()
                return held.token

        def lose() -> None:
            with lock as held:
                client.delete(held.key)
                until_sync(lambda: held.lost)
                assert not client.txn([held.fence], [put("counter", b"")]).succeeded

        with ThreadPoolExecutor(4) as pool:
            assert len(set(pool.map(work, range(12), timeout=TIMEOUT_S))) == 12
        with pytest.raises(LockLost):
            lose()
        assert client.contenders("threads") == []


def test_asyncio_cancels_the_block_and_cleans_up_after_a_cancelled_waiter(endpoint: str) -> None:
    """The task is not left in the cancelling state."""

    async def lose(client: in_asyncio.AsyncioClient) -> None:
        async with client.lock("tasks") as held:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.lock("tasks").acquire(), 0.01)
            assert [each.token for each in await client.contenders("tasks")] == [held.token]
            await client.leases.revoke(held.lease)
            await asyncio.sleep(TIMEOUT_S)  # sleep: cancelled by the loss

    async def main() -> None:
        async with in_asyncio.open_asyncio_client(endpoint) as client:
            with pytest.raises(LockLost):
                await lose(client)
            assert asyncio.current_task().cancelling() == 0

    asyncio.run(main())


def test_veto_rules_see_a_put_and_a_delete(endpoint: str) -> None:
    """A vetoed release leaves the lock to expire."""
    with blocking.open_client(endpoint) as client:
        for operation in ("put", "delete"):
            rule = {"operations": [operation], "keys": f"no-{operation}/", "require": "false"}
            client.request("veto.set", [{"name": operation, **rule}])
        with pytest.raises(Vetoed):
            client.lock("no-put").acquire()
        held = client.lock("no-delete").acquire()
        with pytest.raises(Vetoed):
            held.release()
        with client.breaking_glass("repair").lock("no-put"):
            pass
        assert client.breaking_glass("repair").request("lock.release", [held.key])[0]


def test_the_command_line(endpoint: str, tmp_path: Path) -> None:
    """It passes on the token and the exit status, lists holders, and fences writes."""
    environment = {"TREMULA_ENDPOINTS": endpoint}

    def cluster(*words: str) -> int:
        return run(*words, environment=environment).code

    fence = tmp_path / "fence"
    assert (
        cluster("lock", "a:b", "--", "sh", "-c", f"echo $TREMULA_LOCK_FENCE >{fence}; exit 7") == 7
    )
    assert cluster("kv", "put", "k", "v", "--fence", fence.read_text().strip()) == 1
    with blocking.open_client(endpoint) as client, client.election("cli").campaign("me") as held:
        assert cluster("kv", "put", "k", "v", "--fence", f"cli:{held.token}") == 0
        assert cluster("elect", "cli", "--try", "--", "true") == 1
        assert cluster("lock", "cli", "--timeout", "10ms", "--", "true") == 1
        (holder,) = run("locks", "cli", "--json", environment=environment).json
        assert (holder["token"], holder["value"]) == (held.token, "me")


def test_a_command_is_killed_when_its_lock_is_lost(endpoint: str, tmp_path: Path) -> None:
    """It ignores SIGTERM."""
    ready = tmp_path / "ready"
    with blocking.open_client(endpoint) as client, ThreadPoolExecutor(1) as pool:
        pool.submit(
            lambda: until_sync(ready.exists) and client.delete(client.contenders("k")[0].key)
        )
        script = f"trap '' TERM; touch {ready}; sleep 1000"
        result = run("lock", "k", "-e", endpoint, "--ttl", "2s", "--", "sh", "-c", script)
    assert (result.code, 'lock "k" is lost' in result.err) == (3, True)
