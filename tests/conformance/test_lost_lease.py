"""A sync step does not outlive the lease of its run, wherever it runs."""

import fcntl
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.conformance import functions
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED, WorkerProcess

APP = "tests.conformance.app"
FLOWS = (functions.holds, functions.holds_on_trio, functions.holds_on_asyncio)
COMMANDS = {"supervised": (*SUPERVISED, "--concurrency=4", APP), "threads": ("-m", APP)}


def is_free(account: Path) -> bool:
    with account.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("place", ["supervised", "threads", "node"])
async def test_a_step_ends_when_its_lease_cannot_be_renewed(place: str, tmp_path: Path) -> None:
    """The node is paused, also if it is the step's own supervisor."""
    accounts = [tmp_path / f"account-{number}" for number in range(len(FLOWS))]
    settings = f'[hooks]\nmodules = ["{APP}"]\n' if place == "node" else ""
    async with RealCluster(tmp_path, "a", settings=settings) as cluster, cluster.client() as client:
        await client.queue("typed").define(lease="2s", backoff="0s", losses_max=100)
        with ExitStack() as stack:
            if place != "node":
                address = str(cluster.endpoint("a"))
                stack.enter_context(WorkerProcess(address, tmp_path, *COMMANDS[place]))
            pairs = zip(FLOWS, accounts, strict=True)
            runs = [await client.start_workflow(flow, str(account)) for flow, account in pairs]
            await until(lambda: all(each.exists() and each.read_text() for each in accounts))
            cluster.pause("a")
            await until(lambda: all(map(is_free, accounts)))
            (tmp_path / "gate").write_text("open")
            cluster.resume("a")
            for run in runs:
                await run.wait(timeout="90s")
