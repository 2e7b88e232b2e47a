"""Commands say why they leave a job as it is, and name the children that continue."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.cluster.features.workflows.dead_runs import dead_run, die, start_child
from tests.harness.cli_node import run_at
from tests.harness.waiting import until_sync
from tremula.client.blocking import open_client


@pytest.fixture
def client(endpoint: str) -> Iterator[Any]:
    with open_client(endpoint) as opened:
        yield opened


def _await_cancellation(client: Any, queue: str, job_id: int) -> None:
    until_sync(lambda: client.job(queue, job_id).info()["state"] == "cancelled")


@pytest.mark.parametrize("noun", ["workflow", "job"])
def test_the_children_of_a_dead_run_are_named_and_a_flag_cancels_them(
    endpoint: str, client: Any, noun: str
) -> None:
    """The count and the exit status do not change, and the run stays dead."""
    run, child = dead_run(client.request, "orders", "pay")
    command = (noun, "cancel", "orders", str(run))
    plain = run_at(endpoint, *command)
    assert (plain.code, plain.out) == (0, "0 cancelled\n")
    assert f"job {run}: dead" in plain.err
    assert f"job {child} pay/charge" in plain.err
    assert "--children" in plain.err
    assert client.job("pay", child).info()["state"] == "scheduled"
    flagged = run_at(endpoint, *command, "--children", "--json").json
    assert flagged["cancelled"] == 0
    assert [job["id"] for job in flagged["cancelled_children"]["jobs"]] == [child]
    _await_cancellation(client, "pay", child)
    assert "--children" not in run_at(endpoint, *command).err
    assert client.job("orders", run).info()["state"] == "dead"


def test_cancel_and_retry_give_the_state_of_each_job_that_they_leave(
    endpoint: str, client: Any
) -> None:
    """A running job is cancelled, but has not stopped when the command returns."""
    running, gone = (client.submit("mail", "send").id for _ in range(2))
    client.request("group.join", ["job.mail", "w", 60_000])
    client.request("group.fetch", ["job.mail", "w", 1, 1])
    ids = [str(running), str(gone), "999"]
    assert f"job {running}: running" in run_at(endpoint, "job", "retry", "mail", *ids).err
    first = run_at(endpoint, "job", "cancel", "mail", *ids)
    assert first.out == "2 cancelled\n"
    assert f"job {running}: not stopped yet" in first.err
    assert run_at(endpoint, "job", "cancel", "mail", *ids, "--json").json["unchanged"] == {
        "cancelling": [running],
        "cancelled": [gone],
        "unknown": [999],
    }


def test_a_retry_names_what_keeps_a_job_from_running(endpoint: str, client: Any) -> None:
    """The run has cleaned up, and its queue is paused."""
    run, _ = dead_run(client.request, "orders", "pay", needs_force=True)
    client.queue("orders").pause()
    retried = run_at(endpoint, "job", "retry", "orders", str(run))
    assert retried.out == "1 ready to run\n"
    assert "--force" in retried.err
    assert "cluster queue resume orders" in retried.err


@pytest.mark.parametrize("is_purge", [True, False])
def test_deleting_a_dead_run_says_what_becomes_of_its_descendants(
    endpoint: str, client: Any, is_purge: bool
) -> None:
    """Its child is cancelled. That of its dead child in another queue continues."""
    run, child = dead_run(client.request, "orders", "pay")
    outer = client.submit("orders", "flow").id
    inner, token = start_child(client.request, "orders", outer, "parts", delay_ms=None)
    die(client.request, "orders", outer, token)
    grandchild, token = start_child(client.request, "parts", inner, "pay")
    die(client.request, "parts", inner, token)
    command = (
        ("dlq", "purge", "orders", "--all") if is_purge else ("queue", "remove", "orders", "--yes")
    )
    notes = run_at(endpoint, *command).err.splitlines()
    assert f"cancelled with their runs: job {child} pay/charge (of run {run})" in notes
    assert f"continuing below dead runs: job {grandchild} pay/charge (of run {inner})" in notes
    _await_cancellation(client, "pay", child)
    assert client.job("parts", inner).cancel(children=True) is False
    _await_cancellation(client, "pay", grandchild)
