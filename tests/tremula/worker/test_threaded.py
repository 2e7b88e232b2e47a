"""`client.work` cannot kill a function, and does not pretend to."""

import os
from pathlib import Path

import pytest

from tests.harness.cli_node import run
from tests.harness.programs import harmful_jobs
from tests.harness.programs.harmful_jobs import act
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import WorkerProcess
from tremula import Client, JobFailed, submit

pytestmark = pytest.mark.slow
LONG = "90s"


def test_stuck_jobs_keep_their_keys_but_not_their_slots(
    address: str, client: Client, tmp_path: Path
) -> None:
    """The doctor names them. Neither a retry nor the next job of a key starts beside them."""
    os.mkfifo(tmp_path / "fifo")
    with WorkerProcess(address, tmp_path, "-m", harmful_jobs.__name__, "2"):
        retried = client.submit(act.using(backoff="0s"), "hang", limit_ms=500)
        keyed = client.submit(act.using(max_attempts=1, key="k"), "fifo", limit_ms=500)
        following = client.submit(act.using(key="k"))
        client.submit(act).wait(timeout=LONG)
        environment = {"TREMULA_ENDPOINTS": address}
        until_sync(
            lambda: f"{retried.id}, {keyed.id}" in run("doctor", environment=environment).out
        )
        assert following.info()["state"] == "held"
        (tmp_path / "fifo").write_text("")
        with pytest.raises(JobFailed, match="no end after"):
            keyed.wait(timeout=LONG)
        following.wait(timeout=LONG)
        assert (retried.info()["state"], retried.info()["attempt"]) == ("running", 1)
    client.queue("harm").remove()


def test_a_segfault_makes_only_its_own_job_dead(
    address: str, client: Client, tmp_path: Path
) -> None:
    """Its neighbours share the first loss, and then each runs alone."""
    queue = client.queue("harm")
    queue.define(lease="2s", backoff="0s", losses_max=2)
    jobs = client.submit_many(submit(act, how) for how in ("wait", "segfault", "wait", "wait"))

    def states() -> list[str]:
        return [each.info()["state"] for each in jobs]

    def have_ended() -> bool:
        return set(states()) <= {"completed", "dead"}

    while not have_ended():
        with WorkerProcess(address, tmp_path, "-m", harmful_jobs.__name__, "4") as worker:
            until_sync(lambda: worker.process.poll() or have_ended())
        (tmp_path / "go").touch()
    assert states() == ["completed", "dead", "completed", "completed"]
