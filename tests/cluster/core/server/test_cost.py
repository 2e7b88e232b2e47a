"""Requests that would hold every node for long are refused before they reach the log."""

from typing import Any

import pytest
import trio

from cluster.cli.framework.bulk import write_all
from cluster.core.server import cost
from cluster.core.server.splitting import SplitRequest
from pubsub.group_state import effect_unit, group_tables
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.served_node import ERROR, served
from tremula.client import ClientOptions
from tremula.effects import delete, submit
from tremula.errors import LimitExceeded, NoLeader, PartlyApplied, Rejected
from tremula.groups.cursor import CheckpointBudget, Verdict
from tremula.groups.lease import LeasedEvents
from tremula.requests import REQUESTS
from tremula.values.rejection import Rejection

pytestmark = pytest.mark.idle_clock

PUTS = [["put", "k", b""]] * 1_000
JOBS = [["job.submit", "q", "n", b"", None, None, {"tags": [*"abcdefghijklmnop"]}]] * 1_000
JOB = ["job.submit", ["q", "n", b""]]
DEAD = [[1, 1, "e"]] * 2_000
KEYS = [f"k{number}" for number in range(8)]


@pytest.mark.parametrize(
    ("name", "args", "limit"),
    [
        ("veto.override", ["why", "batch", [PUTS * 4]], "nested_operations"),
        ("group.settle", ["g", "m", [], [[1, [["batch", [PUTS]]]]] * 4], "nested_operations"),
        (
            "group.checkpoint",
            ["g", "m", [], [[0, 1, [["batch", [PUTS]]] * 4]]],
            "nested_operations",
        ),
        ("schedule.add", ["s", {"when": "1h"}, [["batch", [PUTS]]] * 4], "nested_operations"),
        ("txn", [[], JOBS], "request_steps"),
        ("veto.override", ["why", "txn", [[], [], JOBS]], "request_steps"),
        ("schedule.add", ["s", {"when": "1h"}, [["txn", [[], JOBS]]]], "request_steps"),
        ("group.settle", ["g", "m", [[1, 1, "dead", "e" * 2_000]] * 1_000, []], "request_steps"),
        (
            "group.settle",
            ["g", "m", [], [[1, [["job.cancel", ["q", [1] * 1_001]]]]]],
            "request_steps",
        ),
        ("group.checkpoint", ["g", "m", [[0, 1, 1, [], False, 0, DEAD]], []], "request_steps"),
        ("group.checkpoint", ["g", "m", [], [[0, 1, [JOB, JOB]]] * 1_000], "request_steps"),
        ("txn", [[], *[[["put", "k", b"", None, None, 1]] * 1_000] * 2], "request_steps"),
        ("batch", [[["put", "lock/1f", b"", None, None, 0x1F]] * 667], "request_steps"),
        ("schedule.show", ["s" * 20_000], "argument_characters"),
    ],
)
async def test_a_request_past_a_limit_costs_no_entry(
    name: str, args: list[Any], limit: str
) -> None:
    """Wrapping a batch into another request does not lift its limit."""
    async with served() as port:
        status, error = await (await port.open()).request(1, name, *args)
        assert (status, error[1], error[3]["limit"]) == (ERROR, "limit_exceeded", limit)
        assert port.node.operations == 0


def test_the_largest_ordinary_requests_are_within_the_limits() -> None:
    """A thousand jobs with a few options fit, and so do a thousand acks with one job each."""
    job = ["q", "n", b"", None, None, {"priority": "low", "unique_key": "u", "tags": ["a", "b"]}]
    cost.check_counts("txn", [[], [["job.submit", *job]] * 1_000], 1_000)
    puts = [["put", "service/1", b"", None, None, 0x1F]] * 1_000
    cost.check_counts("txn", [[["k", "version", "=", 0]] * 1_000, puts], 1_000)
    effects = [[1, [["job.submit", job[:3]]]]] * 1_000
    cost.check_counts("group.settle", ["g", "m", [[1, 1, "ack", None]] * 1_000, effects], 1_000)


@pytest.mark.parametrize(
    ("verdict", "argument"), [("nack", [0, "e" * 4_000]), ("dead", "e"), ("ack", b"r" * 60_000)]
)
def test_a_consumer_splits_its_results_and_errors(verdict: str, argument: Any) -> None:
    """Every item is sent, and the node accepts each request."""
    leased: LeasedEvents[None] = LeasedEvents(1_000, 60.0)
    for revision in range(1_000):
        leased.queue_verdict(([revision, 1, verdict, argument], None, None), 0.0)
    batches = [[item for item, _, _ in batch] for batch in iter(leased.take_batch, [])]
    assert len(batches) > 1
    assert sum(map(len, batches)) == 1_000
    for items in batches:
        cost.check_counts("group.settle", ["g", "m", items, []], 1_000)


def test_a_consumer_splits_its_dead_letters() -> None:
    """The dead letters that fit into one checkpoint are within the limit."""
    budget = CheckpointBudget(1 << 20)
    dead = [letter for letter in DEAD if budget.try_charge(Verdict(attempts=1, error="e"))]
    assert dead
    cost.check_counts("group.checkpoint", ["g", "m", [[0, 1, 1, [], False, 0, dead]], []], 1_000)


async def test_submit_many_splits_jobs_with_many_options() -> None:
    """Five hundred of these jobs exceed the steps of one request."""
    tags = [*"abcdefghijklmnop"]
    jobs = [submit("q", "n", tags=tags, unique_key=f"{n}", if_exists="replace") for n in range(500)]
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        assert len({job.id for job in await client.submit_many(jobs)}) == len(jobs)


async def test_a_batch_may_not_replace_too_many_stored_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The commands that delete or import many keys split such a batch."""
    monkeypatch.setattr(cost, "REPLACED_BYTES_MAX", 30_000)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for key in KEYS:
            await client.put(key, b"v" * 10_000)
        for name, args in (
            ("batch", [[["delete", key] for key in KEYS]]),
            ("txn", [[], [], [["put", key, b""] for key in KEYS]]),
            ("txn", [[[key, "value", "=", b""] for key in KEYS], []]),
            ("veto.override", ["why", "batch", [[["delete", key] for key in KEYS]]]),
        ):
            with pytest.raises(LimitExceeded, match="replaced_bytes: 80000"):
                await client.request(name, args)
        await client.request("txn", [[[key, "version", ">", 0] for key in KEYS], []])
        assert await write_all(client, [delete(key) for key in KEYS]) == len(KEYS)


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
async def test_a_consumer_splits_outcomes_that_touch_too_many_stored_bytes(
    monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    """The cluster rejects the acknowledgements together, and applies them in smaller requests."""
    monkeypatch.setattr(effect_unit, "REPLACED_BYTES_MAX", 25_000)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        machine = cluster.node.machine
        await client.group("g").create("t", mode=mode)
        for key in KEYS:
            await client.put(key, b"v" * 10_000)
            await client.publish("t", b"", key=key)
        async with client.group("g").consume(auto_ack=False) as consumer:
            deliveries = [await anext(consumer) for _ in KEYS]
            async with trio.open_nursery() as nursery:
                for each in deliveries:
                    nursery.start_soon(each.ack, [delete(each.event.key)])
        assert not any(map(machine.get, KEYS))
        assert machine.operations["group.settle" if mode == "competing" else "group.checkpoint"][1]


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
async def test_the_node_splits_outcomes_for_a_client_that_does_not(
    monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    """One request, which its client has not split, applies each effect once and in order."""
    monkeypatch.setattr(effect_unit, "REPLACED_BYTES_MAX", 25_000)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        machine = cluster.node.machine
        await client.group("g").create("t", mode=mode, partitions=1)
        revisions = []
        for key in KEYS:
            await client.put(key, b"v" * 10_000)
            revisions.append(await client.publish("t", b"", key=key))
        dead, refused, *acked = revisions
        effects = [[refused, [["delete", ["k0", 999]]]]]
        effects += [[each, [["delete", [KEYS[revisions.index(each)]]]]] for each in acked[::-1]]
        await client.request("group.join", ["g", "m", 60_000])
        if mode == "competing":
            token, *_ = await client.request("group.fetch", ["g", "m", 8, 100_000, 0])
            items = [[each, token, "ack", None] for each, _ in effects]
            name, args = "group.settle", [[*items, [dead, token, "dead", "e"]], effects]
        else:
            token = machine.connection.execute("SELECT token FROM group_partitions").get
            row = [0, token, revisions[-1], [], False, 7, [[dead, 1, "e"]]]
            name, args = "group.checkpoint", [[row], [[0, *each] for each in effects]]
        with pytest.raises(Rejected, match="stored bytes"):
            await client.request(name, ["g", "m", *args])
        before = machine.revision
        async with client_of(cluster, options=ClientOptions(for_others=True)) as proxy:
            ((*_, revision, code, _),) = await proxy.request(name, ["g", "m", *args])
        assert (revision, code) == (refused, "revision_mismatch")
        changed = [event.key for event in cluster.node.read_events(before + 1, 100, 1 << 20)]
        assert [key for key in changed if key in KEYS] == KEYS[:1:-1]
        counts = machine.connection.execute("SELECT completed, dead FROM consumer_groups").get
        assert counts == (6, 2)


@pytest.mark.parametrize("failure", [Rejection("unknown_group", "it was removed"), NoLeader()])
@pytest.mark.parametrize("applied", [0, 1])
def test_a_split_request_stops_at_a_part_that_fails(failure: Any, applied: int) -> None:
    """The error is never definite, and no later part is proposed."""
    acks = [[revision, 1, "ack", None] for revision in range(4)]
    too_costly = Rejection("too_costly", "send fewer")
    proposed: list[Any] = []
    responses: list[Any] = []
    request = SplitRequest(
        REQUESTS["group.settle"],
        ["g", "m", acks, []],
        lambda args, done: proposed.append(args[2]),
        responses.append,
    )
    for result in (too_costly, too_costly, *[[]] * applied, failure):
        request.on_result(result)
    assert proposed == [acks[:2], acks[:1], acks[1:2]][: 2 + applied]
    assert [(type(each), each.reason) for each in responses] == [(PartlyApplied, failure.code)]


async def test_the_node_splits_a_redrive_or_discard_of_large_dead_letters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client gets one result, in the order that it requested."""
    monkeypatch.setattr(group_tables, "REPLACED_BYTES_MAX", 10_000)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        group = client.group("g")
        await group.create("t", mode="competing")
        revisions = [await client.publish("t", b"") for _ in range(8)]
        await client.request("group.join", ["g", "m", 60_000])
        token, *_ = await client.request("group.fetch", ["g", "m", 8, 100_000, 0])
        items = [[each, token, "dead", "e" * 1_000] for each in revisions]
        await client.request("group.settle", ["g", "m", items, []])
        assert [each for each, _ in await group.redrive(revisions[:4:-1])] == revisions[:4:-1]
        assert await group.purge(revisions) == 5
        counts = cluster.node.machine.operations
        assert min(counts["dlq.redrive"][1], counts["group.discard"][1]) > 0
