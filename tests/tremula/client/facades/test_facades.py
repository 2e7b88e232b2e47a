"""The asyncio and blocking clients, against a real node."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
import warnings
from contextlib import suppress

import pytest

import tremula
from tests.harness.waiting import TIMEOUT_S
from tremula import TrioJob, TrioJobHandle
from tremula.client import TrioClient, blocking
from tremula.client import asyncio as in_asyncio
from tremula.client.api.admin.erasure import Erasures
from tremula.client.api.admin.hooks import Hooks
from tremula.client.api.admin.schedules import Schedules
from tremula.client.api.admin.tokens import Tokens
from tremula.client.api.admin.vetoes import Vetoes
from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.groups.group import Group
from tremula.client.api.jobs import Queue
from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.leases.requests import Leases
from tremula.client.api.locks import Election, Lock
from tremula.client.api.records.collection import Collection
from tremula.client.connection.connector import Endpoint
from tremula.client.connection.options import ClientOptions
from tremula.client.facades.locks import BlockingLock
from tremula.effects import put
from tremula.errors import REGISTRY, Closed, Fenced, Rejected, Unreachable

NOT_OFFERED = {
    "request_nowait", "dispatcher", "nursery", "random", "consumers",
    "cancelling", "delivery", "end_nowait", "is_settled", "started_at", "timeout_ms",
    "complete_nowait", "until", "rest", "take", "open_another", "renewer", "open_leases",
    "start_span", "verdict_name", "settings", "concurrency", "cluster_id",
    "is_connected", "isolates_suspects", "resize", "take_nowait", "is_suspect", "report_nowait",
    "settle_nowait", "flush", "output", "define", "watch_taken",
}  # fmt: skip


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (blocking.BlockingClient, TrioClient),
        (in_asyncio.AsyncioClient, TrioClient),
        (blocking.BlockingCollection, Collection),
        (in_asyncio.AsyncioCollection, Collection),
        (blocking.BlockingGroup, Group),
        (in_asyncio.AsyncioGroup, Group),
        (blocking.BlockingHooks, Hooks),
        (in_asyncio.AsyncioHooks, Hooks),
        (blocking.BlockingSchedules, Schedules),
        (blocking.BlockingTokens, Tokens),
        (in_asyncio.AsyncioSchedules, Schedules),
        (in_asyncio.AsyncioTokens, Tokens),
        (BlockingLock, Lock),
        (in_asyncio.AsyncioLock, Lock),
        (blocking.BlockingElection, Election),
        (in_asyncio.AsyncioElection, Election),
        (blocking.BlockingErasures, Erasures),
        (in_asyncio.AsyncioErasures, Erasures),
        (blocking.BlockingLeases, Leases),
        (in_asyncio.AsyncioLeases, Leases),
        (blocking.BlockingVetoes, Vetoes),
        (in_asyncio.AsyncioVetoes, Vetoes),
        (blocking.BlockingJobHandle, TrioJobHandle),
        (in_asyncio.AsyncioJobHandle, TrioJobHandle),
        (blocking.BlockingQueue, Queue),
        (in_asyncio.AsyncioQueue, Queue),
        (in_asyncio.AsyncioJobs, Jobs),
        (blocking.BlockingJob, TrioJob),
        (in_asyncio.AsyncioJob, TrioJob),
    ],
)
def test_a_facade_has_every_method(ours: type, theirs: type) -> None:
    """The parameters match too, so that a new client method is not forgotten in a facade."""
    for name, method in inspect.getmembers(theirs):
        if name.startswith("_") or name in NOT_OFFERED:
            continue
        assert hasattr(ours, name), name
        if inspect.isfunction(method):
            offered = list(inspect.signature(getattr(ours, name)).parameters)
            assert offered == list(inspect.signature(method).parameters), name


@pytest.mark.parametrize("facade", [blocking.BlockingDelivery, in_asyncio.AsyncioDelivery])
def test_a_delivery_has_all_settlement_methods(facade: type) -> None:
    """A facade's delivery has every method for settling an event."""
    for name in ("ack", "ack_nowait", "nack", "dead_letter", "extend", "is_valid"):
        assert hasattr(facade, name)
        assert hasattr(Delivery, name)


def test_a_blocking_consumer_has_a_problem_attribute(host_and_port: Endpoint) -> None:
    """The guide refers to it for acks that cannot be committed."""
    with blocking.open_client([host_and_port]) as client:
        group = client.group("healthy")
        group.create("healthy.>")
        with group.consume() as consumer:
            assert consumer.problem is None


@pytest.mark.slow
def test_blocking_reads_and_writes(host_and_port: Endpoint) -> None:
    """Results and errors match those of the trio client."""
    with blocking.open_client([host_and_port]) as client:
        revision = client.put("b/1", b"v")
        entry = client.get("b/1")
        assert entry is not None
        assert (entry.value, entry.mod_revision) == (b"v", revision)
        with pytest.raises(Rejected) as raised:
            client.put("b/1", b"w", expected_revision=revision + 5)
        assert raised.value.code == "revision_mismatch"
        assert client.node == "solo"
        pages = list(client.every_event(from_revision=revision, to_revision=revision))
        assert [event.key for page in pages for event in page.events] == ["b/1"]
        for first in (0, 500):  # more than one page
            client.batch([put(f"e/{first + number:05}", "x" * 5_000) for number in range(500)])
        names = [entry.key for entry in client.every_key("e/")]
        assert names == [f"e/{number:05}" for number in range(1_000)]
    with pytest.raises(Closed):
        client.get("b/1")


def test_a_blocking_lease_belongs_to_its_client_and_process(host_and_port: Endpoint) -> None:
    """A forked child that leaves the block does not revoke it, but closing the client does."""
    with blocking.open_client([host_and_port]) as client:
        lease = client.lease("1h").__enter__()
        client.batch([put("lease/1", "v", lease=lease)])
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # threads
            child = os.fork()
        if child == 0:
            try:
                lease.__exit__(None, None, None)
                os._exit(0 if lease.lost else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert client.leases.info(lease)["keys"] == ["lease/1"]
        lease.check()
    with blocking.open_client([host_and_port]) as client:
        assert (lease.lost, client.get("lease/1")) == (True, None)


def test_an_asyncio_lease_reports_its_loss(host_and_port: Endpoint) -> None:
    """`wait_lost` returns, and the block ends with an error."""

    async def main() -> None:
        async with (
            in_asyncio.open_asyncio_client([host_and_port]) as client,
            client.lease("1s") as lease,
        ):
            with suppress(Rejected):  # on a busy machine it may have expired
                await client.leases.revoke(lease)
            await lease.wait_lost()

    with pytest.raises(tremula.LeaseLost):
        asyncio.run(main())


def test_a_collection_is_shared_by_the_blocking_and_asyncio_clients(
    host_and_port: Endpoint,
) -> None:
    """Both forms use the same keys, and raise the errors of the trio client."""
    indexes = [tremula.Index("email", lambda user: user["email"], unique=True)]

    async def use() -> list[tremula.Record]:
        async with in_asyncio.open_asyncio_client([host_and_port]) as client:
            users = client.collection(tremula.Subspace("users"), indexes)
            with pytest.raises(tremula.UniqueViolation):
                await users.put(2, {"email": "ann"})
            await users.put(2, {"email": "al"})
            return [user async for user in users.scan("email")]

    with blocking.open_client([host_and_port]) as client:
        users = client.collection("users", indexes)
        users.put(1, {"email": "ann"})
        assert asyncio.run(use()) == [*users.lookup("email", "al"), users.get(1)]
        assert [user.id for user in users.scan()] == [(1,), (2,)]
        assert users.records.prefix == "users#records#"
        with pytest.raises(RuntimeError, match="must not call that client"):
            users.update(1, lambda _: client.get("other"))


@pytest.mark.slow
def test_every_error_is_exported() -> None:
    """Programs import the errors of the reference from `tremula`."""
    for error in REGISTRY.values():
        assert getattr(tremula, error.__name__) is error


def test_veto_rules_are_managed_and_see_every_item_of_a_batch(host_and_port: Endpoint) -> None:
    """A rule on events or jobs rejects a whole batch while it is enabled."""
    bad_event = [put("v/1", ""), tremula.publish("v.a", "0")]
    bad_job = [put("v/1", ""), tremula.submit("v", "send", 0)]
    with blocking.open_client([host_and_port]) as client:
        for changes, scope in ((bad_event, {"topics": "v.>"}), (bad_job, {"queues": "v"})):
            assert client.vetoes.set("positive", "json > 0", reason="too low", **scope)
            assert not client.vetoes.set("positive", "json > 0", reason="too low", **scope)
            with pytest.raises(tremula.Vetoed, match="too low"):
                client.batch(changes)
        assert client.get("v/1") is None
        assert client.vetoes.disable("positive")
        assert not client.vetoes.info("positive")["enabled"]
        client.batch(bad_job)
        with client.jobs("v") as jobs:
            assert next(jobs).content() == 0
        assert client.vetoes.enable("positive")
        client.vetoes.remove("positive")
        assert client.vetoes.list() == []
        with pytest.raises(Rejected, match="unknown_rule"):
            client.vetoes.info("positive")


def test_a_watch_gets_what_another_client_writes_in_its_block(host_and_port: Endpoint) -> None:
    """Its start is fixed when the block begins, although it needs a new connection."""
    with blocking.open_client([host_and_port]) as writer:
        for key in ("race/1", "race/2", "race/3"):
            with blocking.open_client([host_and_port]) as client, client.watch(key) as changes:
                writer.put(key, "first")
                writer.put(key, "second")
                assert next(changes).value == b"first"


def test_blocking_subscribes(host_and_port: Endpoint) -> None:
    """Existing and new events arrive in order."""
    with blocking.open_client([host_and_port]) as client:
        first = client.publish("bs.a", b"0")
        with client.subscribe("bs.>", first) as events:
            client.publish_batch([["bs.a", None, b"%d" % n, None, None] for n in range(1, 200)])
            received = [int(next(events).data[0]) for _ in range(200)]
        assert received == list(range(200))
        with pytest.raises(Closed):
            next(events)


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
def test_blocking_consumes(host_and_port: Endpoint, mode: str) -> None:
    """Taking the next event acks the previous one, and the member leaves when the block exits."""
    with blocking.open_client([host_and_port]) as client:
        group = client.group(f"bc-{mode}")
        group.create("bc.>", mode=mode)
        client.publish_batch([["bc.a", f"k{n}", b"%d" % n, None, None] for n in range(150)])
        received: list[int] = []
        with group.consume() as deliveries:
            for delivery in deliveries:
                received.append(int(delivery.event.data[0]))
                if len(received) == 150:
                    delivery.ack([put(f"done/{mode}", b"1")])
                    with pytest.raises(Fenced):
                        delivery.ack()
                    break
        assert sorted(received) == list(range(150))
        described = group.describe()
        assert (described["completed"], described["members"]) == (150, [])
        assert client.count("done/", None) == 0
        assert client.get(f"done/{mode}") is not None
        group.delete()


def test_blocking_manages_schedules(host_and_port: Endpoint) -> None:
    """A schedule can have several effects, and each CLI operation has a method."""
    with blocking.open_client([host_and_port]) as client:
        schedules = client.schedules
        effects = put("s/1", b"1"), put("s/2", b"2")
        assert schedules.add("s", "@daily", *effects, zone="Europe/Riga", jitter="5s", times=3)
        assert not schedules.add("s", "0 */2 * * *", *effects, excluded=["2026-12-24"])
        assert [known["name"] for known in schedules.list()] == ["s"]
        first_ms, second_ms = schedules.next("s", 2)
        assert second_ms - first_ms == 7_200_000
        schedules.run("s")
        assert client.count(prefix="s/") == 2
        assert schedules.backfill("s", first_ms - 3 * 7_200_000) == 3
        assert (schedules.pause("s"), schedules.pause("s"), schedules.next("s")) == (
            True,
            False,
            [],
        )
        assert schedules.resume("s")
        schedules.remove("s")
        with pytest.raises(Rejected, match="no schedule"):
            schedules.info("s")


def test_many_threads_share_a_blocking_client(host_and_port: Endpoint) -> None:
    """Their requests are pipelined on one connection."""
    with blocking.open_client([host_and_port]) as client:

        def write(name: int) -> None:
            for number in range(20):
                client.put(f"thread/{name}/{number}", b"")

        threads = [threading.Thread(target=write, args=(name,)) for name in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(TIMEOUT_S)
        assert client.count("thread/", "thread0") == 160


def test_an_unreachable_cluster_raises(host_and_port: Endpoint) -> None:
    """The call raises the trio client's error within its timeout."""
    options = ClientOptions(timeout="200ms")
    with (
        blocking.open_client([("127.0.0.1", 1)], options=options) as client,
        pytest.raises(Unreachable),
    ):
        client.get("k")


def test_asyncio_reads_writes_and_subscribes(host_and_port: Endpoint) -> None:
    """Results and errors match those of the trio client, and requests can run concurrently."""

    async def main() -> None:
        async with in_asyncio.open_asyncio_client([host_and_port]) as client:
            await asyncio.gather(*(client.put(f"a/{n}", b"v") for n in range(50)))
            assert await client.count("a/", "a0") == 50
            with pytest.raises(Rejected):
                await client.put("a/1", b"w", expected_revision=0)
            async with client.subscribe("as.>") as events:
                await client.publish("as.a", b"1")
                assert (await anext(events)).data[0] == b"1"
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(events), 0.05)
                await client.publish("as.a", b"2")
                assert (await anext(events)).data[0] == b"2"
            left_open = client.subscribe("as.>")
        with pytest.raises(Closed):
            await client.get("a/1")
        for _ in range(2):  # every further call raises too
            with pytest.raises(Closed):
                await anext(left_open)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
def test_asyncio_consumes(host_and_port: Endpoint, mode: str) -> None:
    """Automatic and manual acks work in both modes."""

    async def main() -> None:
        async with in_asyncio.open_asyncio_client([host_and_port]) as client:
            group = client.group(f"ac-{mode}")
            await group.create("ac.>", mode=mode)
            await client.publish_batch(
                [["ac.a", f"k{n}", b"%d" % n, None, None] for n in range(100)]
            )
            received: list[int] = []
            async with group.consume() as deliveries:
                async for delivery in deliveries:
                    received.append(int(delivery.event.data[0]))
                    if len(received) == 100:
                        await delivery.ack()
                        break
            assert sorted(received) == list(range(100))
            assert (await group.describe())["completed"] == 100
            await group.delete()

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.slow
def test_first_requests_import_no_unused_features(host_and_port: Endpoint) -> None:
    """Imports take most of the time of a short program."""
    program = (
        "import sys, tremula\n"
        f"with tremula.open_client([{host_and_port}]) as client:\n"
        "    client.put('first', b'1'), client.get('first')\n"
        "print(*sys.modules)"
    )
    imported = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    unused = {
        "asyncio", "pydantic", "uuid", "cluster", "hooks", "pubsub", "tremula.runtime.api",
        "tremula.client.api.records.collection",
        "tremula.client.api.groups.competing", "tremula.client.api.groups.partitioned",
        "tremula.jobs.options", "tremula.outbox", "tremula.workflows", "ssl", "trio",
    }  # fmt: skip
    assert imported & unused == set()
    assert sum(name.startswith("tremula") for name in imported) <= 116
