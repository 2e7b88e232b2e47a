"""Hazards and `strict` work alike on a node, in `tremula-worker` and in the user's program."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from tests.conformance import hazardous
from tests.conformance.outcomes import LONG
from tests.harness.cli_node import run_at
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import AsyncHookContext, Client, JobFailed, Run, hook, workflow
from tremula.testing import Cluster, LocalCluster, SimulatedCluster
from tremula.values.hazards import is_strict

APP = hazardous.__name__
CORRECT = (hazardous.correct, hazardous.correct_async)


@contextmanager
def running(
    place: str, strict: str, folder: Path
) -> Iterator[tuple[LocalCluster, Callable[[], str]]]:
    """Yield the cluster, and a function that reads the log of the place."""
    if place == "node":
        with LocalCluster(hooks=[APP], config=f"strict = {strict}") as cluster:
            yield cluster, cluster.log
        return
    command = [*SUPERVISED, "--concurrency=2"] if place == "supervised" else ["-m"]
    with (
        LocalCluster() as cluster,
        WorkerProcess(cluster.endpoint, folder, *command, APP, TREMULA_STRICT=strict) as worker,
    ):
        yield cluster, lambda: worker.log


def kinds(client: Client) -> dict[str, list[str]]:
    found = {row["handler"]: row["hazards"] for row in client.hooks.list() if "hazards" in row}
    found |= client.hooks.settings().get("job_hazards", {})
    return {name: [each["kind"] for each in hazards] for name, hazards in found.items()}


def failures(client: Client) -> list[int]:
    return [each["failures"] for each in client.hooks.info("complete").get("failing_keys", ())]


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("strict", ["false", "true"])
@pytest.mark.parametrize("place", ["node", "supervised", "threads"])
def test_a_hazard_is_logged_once_and_shown(place: str, strict: str, tmp_path: Path) -> None:
    """Under `strict`, nothing of its attempt is written, and the function does not run again."""
    is_refused = strict == "true"
    of_job = "clear" if place == "node" else "queue:chores"
    with running(place, strict, tmp_path) as (cluster, read_log):
        client = cluster.client
        for function in CORRECT:
            client.start_workflow(function).wait(timeout=LONG)
        for name in ("ann", "bob"):
            client.put(f"users/{name}", {})
        for submitted in [client.submit(hazardous.clear) for _ in range(3)]:
            with pytest.raises(JobFailed, match="HazardError") if is_refused else nullcontext():
                submitted.wait(timeout=LONG)
            assert submitted.info()["attempt"] == 1
        until_sync(
            lambda: kinds(client) == {"complete": ["blind_write"], of_job: ["unvalidated_read"]}
        )
        assert (client.get("before") is None) == is_refused
        if is_refused:
            until_sync(lambda: min(failures(client), default=0) >= 3)
            assert client.get("runs", int) == len(failures(client)) == 2
            assert client.get("users/bob").value == b"{}"
            return
        until_sync(lambda: all(b"free" in client.get(f"users/{n}").value for n in ("ann", "bob")))
        until_sync(lambda: "does not get the payload" in read_log())  # at each import
        for text in ("blind_write", "unvalidated_read"):
            until_sync(lambda text=text: text in read_log())
            (line,) = (each for each in read_log().splitlines() if text in each)
            assert place == "threads" or "warning" in line.lower()  # that one has no log format
        for command in (["hook", "list"], ["doctor"]):
            shown = run_at(cluster.endpoint, *command)
            assert shown.code == 0
            assert "complete: hazard blind_write in complete" in shown.out + shown.err
            assert f"{of_job}: hazard unvalidated_read in clear" in shown.out + shown.err
        for name in ("complete", of_job):
            run_at(cluster.endpoint, "hook", "dismiss", name, "--hazards")
        assert kinds(client) == {}


@pytest.mark.slow
def test_simulated_code_fails_only_for_its_own_hazard() -> None:
    """Other tasks send the store's requests there, and must not count as a client's reads."""

    @workflow("chores")
    def clears(run: Run) -> None:
        run.step("clear", lambda: {"1": 1, 1: 2})

    @hook("first", loop="asyncio")
    async def first(context: AsyncHookContext) -> None:
        context.store.put("seen", [await context.store.get("absent")])

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.call(first)
            for function in CORRECT:
                await (await client.start_workflow(function)).wait()
            with pytest.raises(JobFailed, match="HazardError"):
                await (await client.start_workflow(clears)).wait()
            shown = [row["handler"] for row in await client.hooks.list() if "hazards" in row]
            assert shown == ["clears"]

    SimulatedCluster(0).run(scenario, hooks=[*CORRECT, clears, first], nodes=1)


@pytest.mark.slow
def test_the_workers_of_a_local_cluster_follow_its_setting() -> None:
    """They run in the test's process, which has that setting only until the cluster stops."""
    with LocalCluster(config="[hooks]\nstrict = false") as cluster:
        cluster.start_worker(hazardous.clear)
        cluster.client.submit(hazardous.clear).wait(timeout=LONG)
    assert is_strict()
