"""A neighbour's timeout restarts no job with one attempt, and other restarts are in the record."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.conformance.outcomes import LONG, failure_of
from tests.harness.cli_node import running_node
from tests.harness.process_state import is_alive
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, open_client
from tremula.runtime.processes.resources import core_count

pytestmark = pytest.mark.slow
APP = "tests.conformance.neighbours"
RESTARTED = "this start was interrupted"


@pytest.fixture(scope="module", params=["supervised", "node", "with-hooks"])
def place(request: Any) -> str:
    return request.param


@pytest.fixture(scope="module")
def client(place: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("node")
    settings = "" if place == "supervised" else f'[hooks]\nmodules = ["{APP}"]\n'
    if place == "with-hooks":
        settings += "[limits.hooks]\njob_processes_max = 0\n"
    with ExitStack() as stack:
        address = stack.enter_context(running_node(folder, settings))
        if place == "supervised":
            flags = "--concurrency=1000", "--grace=100ms"
            stack.enter_context(WorkerProcess(address, folder, *SUPERVISED, APP, *flags))
        yield stack.enter_context(open_client(address))


class Neighbours:
    """Jobs that wait in every process that another one could get."""

    def __init__(self, client: Client, folder: Path, name: str, *, queue_attempts: int = 5) -> None:
        self._client = client
        self._folder = folder
        client.queue("shared").define(max_attempts=queue_attempts)
        self.handles = [self.start(name) for _ in range(core_count() + 1)]

    def start(self, name: str, timeout: str = "1h", **arguments: str) -> Any:
        payload = {"folder": str(self._folder), **arguments}
        handle = self._client.submit("shared", name, payload, timeout=timeout)
        until_sync((self._folder / str(handle.id)).exists)
        return handle

    def restarts(self) -> list[int]:
        return [(self._folder / str(each.id)).read_text().count("\n") - 1 for each in self.handles]

    def logged(self, text: str) -> list[int]:
        return [each.info()["log"].count(text) for each in self.handles]

    def wait_for_kill(self) -> None:
        """Wait until it has happened, or is delayed."""
        until_sync(lambda: any(self.restarts() + self.logged("is killed after this job")))

    def finish(self) -> list[int]:
        (self._folder / "gate").touch()
        for each in self.handles:
            each.wait(timeout=LONG)
        return self.restarts()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "how", "queue_attempts"),
    [
        ("waits_once", "thread", 5),
        ("waits_once", "block", 5),
        ("waits_in_step", "ignore", 5),
        ("waits", "ignore", 1),
    ],
)
def test_a_timeout_restarts_nothing_that_has_one_attempt(
    client: Client, place: str, tmp_path: Path, name: str, how: str, queue_attempts: int
) -> None:
    """The job at fault keeps its lease until its process is gone."""
    if how == "thread" and place != "supervised":
        pytest.skip("a node kills no process for the thread of an async job")
    neighbours = Neighbours(client, tmp_path, name, queue_attempts=queue_attempts)
    harmful = neighbours.start("harms", "1s", how=how)
    neighbours.wait_for_kill()
    state = harmful.info()["state"]
    assert not any(neighbours.finish())
    assert state == "running"
    assert "timeout" in failure_of(harmful)["text"].lower()


@pytest.mark.parametrize("grace", ["0s", "1s"])
def test_nor_does_a_cancellation(client: Client, tmp_path: Path, grace: str) -> None:
    """The lease of the cancelled job ends before its code does."""
    neighbours = Neighbours(client, tmp_path, "waits_once")
    harmful = neighbours.start("harms", how="ignore")
    harmful.cancel(grace)
    neighbours.wait_for_kill()
    until_sync(lambda: harmful.info()["state"] == "cancelled")
    assert not any(neighbours.finish())
    until_sync(lambda: not is_alive(int((tmp_path / str(harmful.id)).read_text())))


def test_nor_does_a_stuck_hook(client: Client, place: str, tmp_path: Path) -> None:
    """Other hooks continue in a successor."""
    if place != "with-hooks":
        pytest.skip("jobs have other processes")
    neighbours = Neighbours(client, tmp_path, "waits_once")
    stuck = client.publish("stuck", b"")
    neighbours.wait_for_kill()
    assert (
        client.wait_handled("is_quick", client.publish("quick", b""), timeout=LONG).state == "done"
    )
    assert not any(neighbours.finish())
    client.wait_handled("is_stuck", stuck, timeout=LONG)


@pytest.mark.parametrize(("name", "how"), [("waits", "ignore"), ("waits_once", "crash")])
def test_every_start_is_in_the_record(client: Client, tmp_path: Path, name: str, how: str) -> None:
    """A kill does not wait for jobs that may run again."""
    neighbours = Neighbours(client, tmp_path, name)
    harmful = neighbours.start("harms", "1s", how=how)
    until_sync(lambda: any(neighbours.logged(RESTARTED)))
    assert neighbours.finish() == neighbours.logged(RESTARTED)
    assert {each.info()["attempt"] for each in neighbours.handles} == {1}
    failure_of(harmful)


@pytest.mark.parametrize("where", ["supervised", "threads", "node"])
def test_a_start_that_a_drain_ends_is_in_the_record(where: str, tmp_path: Path) -> None:
    """A node drains in the same way for a reload."""
    program = f"import tremula, {APP} as app; tremula.open_client().work('shared', [app.waits])"
    command = [*SUPERVISED, APP, "--drain=0s"] if where == "supervised" else ["-c", program]
    limits = "[limits.hooks]\ndrain_max = '2s'\nhandler_timeout_max = '1s'\nshell_grace = '1ms'"
    settings = f'[hooks]\nmodules = ["{APP}"]\n{limits}' if where == "node" else ""
    with running_node(tmp_path, settings) as address, open_client(address) as client:
        job_id = client.submit("shared", "waits", {"folder": str(tmp_path)}).id
        with ExitStack() as stack:
            if where != "node":
                stack.callback(stack.enter_context(WorkerProcess(address, tmp_path, *command)).stop)
            until_sync((tmp_path / str(job_id)).exists)
    with running_node(tmp_path) as address, open_client(address) as client:
        info = client.job("shared", job_id).info()
    assert (info["attempt"], info["log"].count(RESTARTED)) == (0, 1)
