"""A worker leaves the runs to others whose event it may not read, and says what it lacks."""

from pathlib import Path

import pytest

from tests.harness.cli_node import run, running_node
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import ClientOptions, open_client

APPLICATION = """
from tremula import effects, workflow

@workflow("orders", on="orders.placed", max_attempts=1)
async def ship(run, order=None):
    await run.wait_for_signal("paid")
    await run.step("ship", lambda: effects.increment("shipped"))

@workflow("orders")
async def report(run):
    return "done"
"""
WORK = ["jobs.work:orders", "jobs.submit:orders", "groups.use:*", "keys.write:", "keys.read:"]
READ = "topics.read:orders.placed"
RUNS = 12


@pytest.mark.slow
def test_runs_wait_for_a_worker_that_may_read_their_event(tmp_path: Path) -> None:
    """Meanwhile they are reported, use no attempt, and hold no other run."""
    (tmp_path / "app.py").write_text(APPLICATION)

    def start(name: str) -> WorkerProcess:
        token = admin.tokens.create(name, [*WORK, READ])["token"]
        return WorkerProcess(address, tmp_path, *SUPERVISED, "app", TREMULA_TOKEN=token)

    def count(state: str) -> int:
        return len(admin.request("job.list", ["orders", {"state": state}]))

    def doctor() -> str:
        environment = {"TREMULA_TOKEN": admin_token}
        return run("doctor", "--endpoints", address, "--json", environment=environment).out

    with running_node(tmp_path) as address:
        with open_client(address) as anonymous:
            admin_token = anonymous.tokens.create("admin", ["admin"])["token"]
        admin = open_client(address, options=ClientOptions(token=admin_token))
        admin.queue("orders").define(lease="10m")
        with admin, start("limited") as limited:
            until_sync(lambda: "orders.ship-start" in str(admin.request("group.list")))
            for number in range(RUNS):
                admin.publish("orders.placed", {}, key=str(number))
            until_sync(lambda: count("scheduled") == RUNS)
            admin.tokens.change("limited", WORK)
            for number in range(RUNS):
                admin.find_run("orders/ship", str(number)).signal("paid")
            limited.wait_for("lacks a grant topics.read")
            assert admin.submit("orders", "report").wait(timeout=f"{TIMEOUT_S}s") == "done"
            until_sync(lambda: "no worker may read the event behind jobs called ship" in doctor())
            with start("healthy"):
                until_sync(lambda: count("completed") == RUNS + 1)
                assert "no worker may read" not in doctor()
