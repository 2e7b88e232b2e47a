"""A put treats an expiry and unknown fields alike on a node, in workers and in the simulator."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
import trio

from tests.conformance import stored
from tests.conformance.outcomes import LONG
from tests.harness.cli_node import run_at
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, HookContext, hook, publish
from tremula.testing import Cluster, FakeCluster, LocalCluster, SimulatedCluster

APP = stored.__name__
NEWER = {"balance": 0, "is_frozen": True}
ROUNDS = 30
BESIDE = [f"beside/{number}" for number in range(40)]  # some share a batch with a postponed key


@contextmanager
def running(place: str, folder: Path) -> Iterator[LocalCluster]:
    with LocalCluster(hooks=[APP] if place == "node" else []) as cluster:
        if place == "node":
            yield cluster
            return
        command = [*SUPERVISED, "--concurrency=2"] if place == "supervised" else ["-m"]
        with WorkerProcess(cluster.endpoint, folder, *command, APP):
            until_sync(lambda: len(cluster.client.hooks.list()) == 4)
            yield cluster


def check_expiries(client: Client) -> None:
    lease = client.request("lease.grant", [3_600_000])
    for kind, options in {"ttl": {"ttl": "1h"}, "lease": {"lease": lease}}.items():
        client.put(kind, 0, **options)
        client.submit(stored.renew_job, kind).wait(timeout=LONG)
        client.start_workflow(stored.renew_run, kind).wait(timeout=LONG)
        client.batch([publish("renew", each, key=kind) for each in ({}, {"keep_ttl": True}, {})])
        until_sync(lambda kind=kind: client.get(f"refused/{kind}", int) == 4)
        entry = client.get(kind)
        assert (entry.value, bool(entry.expires_ms or entry.lease)) == (b"1", True)

    client.batch([publish("renew", each, key="series") for each in stored.SERIES * ROUNDS])
    until_sync(lambda: client.get("series", int) == 5 * ROUNDS)
    assert client.get("refused/series", int) == 2 * ROUNDS
    assert client.get("series").expires_ms is None

    client.put("raced", 1)
    client.publish("race", b"")
    until_sync(lambda: client.get("raced") and client.get("raced").value == b"changed")
    assert client.get("raced").expires_ms is not None


def check_postponement(cluster: LocalCluster) -> None:
    client = cluster.client
    keys = ("hook", "job", "run", "branch")
    for key in keys:
        client.put(key, NEWER)
    client.batch([publish("deposit", b"", key=key) for key in ("hook", "hook", "other")])
    client.put("batch", NEWER)
    client.batch([publish("deposits", b"", key=key) for key in ("batch", *BESIDE)])
    submitted = client.submit(stored.deposit_job, "job")
    run = client.start_workflow(stored.deposit_run, "run")
    branch = client.start_workflow(stored.deposit_branch, "branch")

    def reports() -> list[str]:
        shown = run_at(cluster.endpoint, "doctor")
        return [line for line in (shown.out + shown.err).splitlines() if "unknown_fields" in line]

    until_sync(lambda: client.get("other") and client.get("shipped") and len(reports()) == 5)
    until_sync(lambda: client.count(prefix="beside/") == len(BESIDE))
    assert all("keep_unknown=True" in line and "waits" in line for line in reports())
    assert [client.get(key, dict) for key in keys] == [NEWER] * 4
    assert client.count(prefix="began/") == 1 + len(BESIDE)

    client.put("settled", True)
    assert submitted.wait(timeout=LONG) == 1
    assert run.wait(timeout=LONG) == (1, True)
    branch.wait(timeout=LONG)
    until_sync(lambda: client.get("hook", dict) == NEWER | {"balance": 2})
    assert [client.get(key, dict) for key in keys[1:]] == [NEWER | {"balance": 1}] * 3
    assert (client.get("shipped", int), client.get("refunded")) == (1, None)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["node", "supervised", "threads"])
def test_a_put_loses_no_expiry_and_no_field(place: str, tmp_path: Path) -> None:
    """Postponed work uses no attempt, cleans up nothing, and continues by itself."""
    with running(place, tmp_path) as cluster:
        check_expiries(cluster.client)
        check_postponement(cluster)


def test_a_postponed_batch_is_split(fake_cluster: FakeCluster) -> None:
    """Only the key with the unknown field waits."""
    client = fake_cluster.client
    client.put("batch", NEWER)
    client.batch([publish("deposits", b"", key=key) for key in ("before", "batch", "after")])
    fake_cluster.run_hooks(stored.deposit_batch)
    assert [client.get(key, dict)["balance"] for key in ("before", "batch", "after")] == [1, 0, 1]


@pytest.mark.slow
def test_a_postponed_event_backs_off() -> None:
    """A simulated sync function reads the node's state directly, and also sees a TTL there."""
    times = []

    @hook("deposit", max_attempts=1)
    def deposit(context: HookContext) -> None:
        times.append(trio.current_time())
        stored.deposit_sync(context.store, "account")

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("session", 0, ttl="1h")
            await client.publish("renew", {}, key="session")
            await client.put("account", NEWER)
            await client.publish("deposit", b"")
            await trio.sleep(70)  # sleep: in simulated time
            assert [round(b - a) for a, b in pairwise(times)] == [1, 2, 4, 8, 16, 30]
            assert await client.get("refused/session", int) == 1
            await client.put("settled", True)
            await trio.sleep(30)  # sleep: in simulated time
            assert await client.get("account", dict) == NEWER | {"balance": 1}

    SimulatedCluster(0).run(scenario, hooks=[deposit, stored.renew_hook], nodes=1)
