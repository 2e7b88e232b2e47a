"""`FakeCluster` and a real node pass the same tests, so that they cannot drift apart."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from typing import Any
from uuid import uuid4

import pytest
import trio

import tremula
from tremula import (
    Effect,
    GiveUp,
    JobContext,
    JobFailed,
    Rejected,
    Snooze,
    delete,
    increment,
    job,
    publish,
    publish_later,
    put,
    submit,
)
from tremula.testing import FakeCluster, LocalCluster

Cluster = FakeCluster | LocalCluster


@dataclass
class Order:
    day: date


@job("shop")
def echo(job: JobContext, order: Order) -> Order:
    job.client.put(job.queue, "blocking")
    return order


@job("shop")
async def echo_on_asyncio(job: JobContext, order: Order) -> Order:
    await asyncio.gather(job.client.put(job.queue, "asyncio"))
    return order


@job("shop", loop="trio")
async def echo_on_trio(job: JobContext, order: Order) -> Order:
    with trio.CancelScope():
        await job.client.put(job.queue, "trio")
    return order


@job("shop", backoff=["1ms"])
def misbehave(job: JobContext, how: str) -> list[Effect]:
    if how == "raises" or (how == "raises once" and job.attempt == 1):
        raise OSError("no")
    if how == "is cancelled":
        raise asyncio.CancelledError
    if how == "gives up":
        raise GiveUp("no")
    if how == "snoozes" and job.client.get(f"{job.queue}/snoozed") is None:
        job.client.put(f"{job.queue}/snoozed", "")
        raise Snooze("1ms")
    return [put(job.queue, how), publish("hooks.x" if how == "bad effect" else "x", b"")]


@pytest.fixture(scope="module", params=[FakeCluster, LocalCluster])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with request.param() as cluster:
        yield cluster


@pytest.fixture
def name() -> str:
    """A queue, key or topic that no other test uses."""
    return uuid4().hex


def work(cluster: Cluster, function: Any, queue: str) -> None:
    if isinstance(cluster, LocalCluster):
        cluster.start_worker(function, queue=queue)
    else:
        while cluster.run_jobs(function, queue=queue, scheduled=True, raise_errors=False):
            pass


def rejection(function: Any, *args: Any, **kwargs: Any) -> str:
    with pytest.raises(Rejected) as caught:
        function(*args, **kwargs)
    return caught.value.code


@pytest.mark.slow
def test_all_three_clients_submit(cluster: Cluster, name: str) -> None:
    """None of them is given an address."""

    async def submit_with(open_client: Any, job_name: str) -> None:
        async with open_client() as client:
            await client.submit_many([submit(name, job_name)])

    asyncio.run(submit_with(tremula.open_asyncio_client, "asyncio"))
    trio.run(submit_with, tremula.open_trio_client, "trio")
    cluster.client.submit(name, "blocking")
    queue = cluster.client.queue(name)
    assert [row["name"] for row in queue.list()] == ["asyncio", "trio", "blocking"]
    assert len(queue.list(name="trio", state="ready")) == 1


@pytest.mark.parametrize(
    ("function", "form"),
    [(echo, b"blocking"), (echo_on_asyncio, b"asyncio"), (echo_on_trio, b"trio")],
)
def test_a_job_has_types_and_a_client(
    cluster: Cluster, name: str, function: Any, form: bytes
) -> None:
    """Its argument and its result are encoded and restored."""
    order = Order(date(2030, 1, 2))
    handle = cluster.client.submit(function.using(queue=name), order)
    work(cluster, function, name)
    assert handle.wait(timeout="60s") == order
    assert cluster.client.get(name).value == form


@pytest.mark.parametrize(
    ("how", "state", "attempts"),
    [
        ("raises", "dead", 5),
        ("raises once", "completed", 2),
        ("is cancelled", "dead", 5),
        ("gives up", "dead", 1),
        ("snoozes", "completed", 1),
        ("bad effect", "dead", 1),
    ],
)
def test_attempts(cluster: Cluster, name: str, how: str, state: str, attempts: int) -> None:
    """Effects are committed only with a completion."""
    handle = cluster.client.submit(misbehave.using(queue=name), how)
    work(cluster, misbehave, name)
    if state == "dead":
        with pytest.raises(JobFailed):
            handle.wait(timeout="60s")
    else:
        handle.wait(timeout="60s")
    info = handle.info()
    assert (info["state"], info["attempt"]) == (state, attempts)
    assert (cluster.client.get(name) is None) == (state == "dead")


@pytest.mark.parametrize(
    ("first", "second", "states"),
    [
        ({}, {}, ["ready"]),
        ({}, {"if_exists": "replace"}, ["cancelled", "ready"]),
        ({}, {"if_exists": "cancel"}, ["cancelled", "ready"]),
        ({}, {"if_exists": "reschedule", "delay": "1h"}, ["scheduled"]),
        ({"debounce": "1h"}, {"debounce": "1h"}, ["cancelled", "scheduled"]),
        ({}, {"debounce": "1h"}, ["ready", "scheduled"]),
    ],
)
def test_duplicates(
    cluster: Cluster, name: str, first: Any, second: Any, states: list[str]
) -> None:
    """The second job has the unique key of the first."""
    older = cluster.client.submit(name, "a", unique_key="k", **first)
    handle = cluster.client.submit(name, "a", unique_key="k", **second)
    assert handle.is_new == (len(states) == 2)
    assert [row["state"] for row in cluster.client.queue(name).list()] == states
    if states[0] == "cancelled":
        with pytest.raises(JobFailed, match="replaced by a newer job"):
            older.wait()


def test_details_and_cancellation(cluster: Cluster, name: str) -> None:
    """A finished job keeps its unique key only within a window."""
    client = cluster.client
    assert rejection(client.job(name, 1).info) == "unknown_queue"
    handle = client.submit(name, "a", [1], unique_key="k", priority=1, tags=["t"], max_attempts=2)
    expected = {
        "payload": b"[1]", "priority": "high", "tags": ["t"], "policy": {"max_attempts": 2},
        "attempt": 0, "failures": [], "result": None, "headers": None, "log": "",
    }  # fmt: skip
    assert {field: handle.info()[field] for field in expected} == expected
    assert [client.queue(name).find(tag=tag) for tag in "tu"] == [[handle.id], []]
    assert rejection(client.job(name, handle.id + 1).info) == "unknown_job"
    assert rejection(client.submit, name, "a", unique_key="k", if_exists="refuse") == "job_exists"
    assert [handle.cancel(), handle.cancel()] == [True, False]
    assert not client.submit(name, "a", unique_key="k", unique="1h").is_new
    assert client.submit(name, "a", unique_key="k").is_new
    runs = [client.start_workflow(f"{name}/flow", id="same") for _ in range(2)]
    assert [run.is_new for run in runs] == [True, False]


def test_signals(cluster: Cluster, name: str) -> None:
    """Only an optional signal lets a write commit after the run has ended."""
    client = cluster.client
    flow = f"{name}/flow"

    def pay(value: object = None, signal: str = "paid", *, optional: bool = False) -> None:
        effect = tremula.signal_workflow(flow, "7", signal, value, optional=optional)
        client.batch([increment(name), effect])

    assert rejection(pay) == rejection(client.find_run, flow, "7") == "unknown_job"
    pay(optional=True)
    run = client.start_workflow(flow, id="7")
    pay()
    assert rejection(pay, bytes(70_000), optional=True) == "malformed"
    assert rejection(pay, signal="hooks.x", optional=True) == "reserved_topic"
    run.cancel()
    assert rejection(pay) == "run_ended"
    pay(optional=True)
    entry = client.get(name)
    assert entry is not None
    assert entry.value == b"3"
    unnamed = client.start_workflow(flow)
    client.find_run(flow, f"run-{unnamed.id}").signal("paid")


def test_keys_events_and_batches(cluster: Cluster, name: str) -> None:
    """A rejected batch leaves nothing behind."""
    client = cluster.client
    created = client.put(name, "1", expected_revision=0)
    changed = client.put(name, "2", expected_revision=created)
    batch = [submit(name, "a"), put(name, "3"), delete(name, expected_revision=created)]
    assert rejection(client.batch, batch) == "revision_mismatch"
    assert client.get(name) == (name, b"2", created, changed, 2, None)
    assert rejection(client.queue(name).list) == "unknown_queue"
    with pytest.raises(tremula.LimitExceeded):
        client.batch([put(name, "")] * 1001)
    assert client.batch([delete(name), delete(name), publish(name, b"")]).number == 2
    first = client.publish(name, b"", message_id="m")
    new, repeated = client.publish_all([publish(name, b""), publish(name, b"", message_id="m")])
    assert new > repeated == first
    assert client.publish_later(name, b"", delay="1h") > 0


def test_counters(cluster: Cluster, name: str) -> None:
    """The client returns the sums, and the key keeps its expiry."""
    client = cluster.client
    assert [client.increment(name), client.increment(name, -3)] == [1, -2]
    client.put(name, 10, ttl="1h")
    before = client.get(name)
    assert client.txn([], [increment(name), increment(name, 2)]).results == [11, 13]
    after = client.get(name)
    assert before is not None
    assert after is not None
    assert (after.value, after.expires_ms) == (b"13", before.expires_ms)
    assert rejection(client.increment, name, 2**63 - 1) == "invalid_counter"
    assert rejection(client.batch, [put(name, "x"), increment(name)]) == "invalid_counter"
    assert client.get(name) == after


@pytest.mark.parametrize(
    ("effect", "code"),
    [
        (submit("no spaces", "a"), "malformed"),
        (submit("q", "a..b"), "malformed"),
        (submit("q", "hooks.a"), "reserved_topic"),
        (submit("q", "a", bytes(2**20 + 1)), "limit_exceeded"),
        (Effect("job.submit", ("q", "a", b"", None, None, {"priority": "top"})), "malformed"),
        (publish("a.*", b""), "malformed"),
        (publish("a", b"", key="k" * 2000), "malformed"),
        (publish("a", b"", message_id="m" * 2000), "malformed"),
        (publish("a", b"", headers={str(n): "" for n in range(200)}), "limit_exceeded"),
        (publish_later("a", b"", delay=f"{2**50}ms"), "malformed"),
        (put("", b""), "malformed"),
        (put("k" * 2000, b""), "limit_exceeded"),
        (increment(""), "malformed"),
        (increment("k" * 2000), "limit_exceeded"),
        (Effect("batch", ([],)), "malformed"),
    ],
)
def test_invalid_effects(cluster: Cluster, effect: Effect, code: str) -> None:
    """The error has the same class and code."""
    assert rejection(cluster.client.request, *effect) == code


@job("shop", max_attempts=2, backoff=["1ms"])
def fail(job: JobContext) -> None:
    raise OSError("no")


@pytest.mark.parametrize(("options", "attempts"), [({}, 2), ({"max_attempts": 3}, 3)])
def test_a_job_submitted_by_name_has_its_functions_policy(
    cluster: Cluster, name: str, options: dict[str, Any], attempts: int
) -> None:
    """Its own options take precedence."""
    handle = cluster.client.submit(name, "fail", {}, **options)
    work(cluster, fail, name)
    with pytest.raises(JobFailed):
        handle.wait(timeout="60s")
    assert handle.info()["attempt"] == attempts
