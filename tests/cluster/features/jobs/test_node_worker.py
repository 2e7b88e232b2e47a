"""Tests for running jobs on a real node, with Python handlers and shell commands."""

import json
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
import trio
from trio.testing import MockClock

from cluster.features.jobs.node_worker import LocalRequests
from hooks.attempts.job_submission import EVENT_TYPE
from tests.harness.cli_node import running_node
from tests.harness.waiting import TIMEOUT_S, until
from tremula import TrioJobHandle
from tremula.client import open_trio_client

LONG = f"{TIMEOUT_S:.0f}s"  # a job may have to wait for a new handler process
MODULE = """
import time
from pathlib import Path
from tremula import Snooze, hook, job, put

@job("work")
def double(context):
    context.log.info("doubling", number=context.payload())
    return {"twice": 2 * context.payload()}

@job("work", "write.*")
async def write(context):
    return [put(context.topic, context.event.payload)]

@job("short")
def patient(context):
    with Path(__file__).with_name("starts").open("a") as starts:
        starts.write("+")
    time.sleep(5)

@job("work")
def endless(context):
    Path(__file__).with_name("endless").touch()
    time.sleep(600)

@job("work")
def careful(context):
    context.progress(40, "at work")
    while not context.cancelled:
        time.sleep(0.01)
    context.progress(41, "told to end")
    raise InterruptedError

@job("work")
def early(context):
    ready = Path(__file__).with_name("ready")
    if not ready.exists():
        ready.touch()
        raise Snooze("100ms")
    return context.attempt

@hook("bills.*", max_attempts=2)
def bill(context):
    context.log.info("looking", attempt=context.attempt)
    raise LookupError("no such customer")

@hook("orders.*", execution_mode="job")
def copy(context):
    return [put(f"copy/{context.key}", context.event.payload)]
"""
HANDLERS = """
[hooks]
modules = ["chores"]
[[hooks.handlers]]
name = "print"
pattern = "bills.*"
type = "shell"
command = "echo to paper; exit 7"
shell = true
max_attempts = 1
[[hooks.handlers]]
name = "export"
queue = "exports"
type = "shell"
command = ["/bin/sh", "export.sh"]
working_dir = "."
"""
COMMAND = """
[ -e deaf ] && trap '' TERM || trap 'echo asked to end; exit 3' TERM
cat > given
if [ -e busy ]; then rm busy; echo 100ms >&2; exit 75; fi
printf '\\r 10%%|#   \\r 60%%|##  \\n' >&2
echo half done
[ ! -e endless ] || while :; do touch waits; sleep 0.1; done
"""


class Site(NamedTuple):
    """A running node with handlers, and its directory."""

    endpoint: str
    folder: Path


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("workers")
    (folder / "chores.py").write_text(MODULE)
    (folder / "export.sh").write_text(COMMAND)
    with running_node(folder, HANDLERS) as endpoint:
        yield Site(endpoint, folder)


@pytest.fixture
def site(shared_site: Site) -> Site:
    """Remove the files through which earlier tests and their jobs have signalled each other."""
    for name in ("endless", "deaf", "busy", "waits", "ready", "starts"):
        (shared_site.folder / name).unlink(missing_ok=True)
    return shared_site


async def wait_until_finished(job: TrioJobHandle) -> dict[str, Any]:
    """Wait for the job to finish, and return its details."""

    async def condition_holds() -> bool:
        return (await job.info())["ended_ms"] is not None

    await until(condition_holds, "the job has finished")
    return await job.info()


async def test_a_function_returns_a_result_or_effects(site: Site) -> None:
    """A function returns a result or effects. Effects are visible once the job is completed."""
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("work", "double", 21)
        assert await job.wait(timeout=LONG) == {"twice": 42}
        assert (await job.info())["log"] == "doubling number=21\n"
        job = await client.submit("work", "write.this", "text")
        assert await job.wait(timeout=LONG) is None
        entry = await client.get("write.this")
        assert entry is not None
        assert entry.value == b'"text"'


@pytest.mark.slow
async def test_a_job_may_take_longer_than_a_short_lease(site: Site) -> None:
    """The node extends the lease, so the job runs only once."""
    async with open_trio_client(site.endpoint) as client:
        await client.queue("short").define(lease="4s")
        assert await (await client.submit("short", "patient")).wait(timeout=LONG) is None
        assert (site.folder / "starts").read_text() == "+"


async def test_command_output_becomes_the_job_log(site: Site) -> None:
    """A command receives a job in the same way as an event, and its output becomes the job's
    log."""
    async with open_trio_client(site.endpoint) as client:
        job = await wait_until_finished(await client.submit("exports", "export", {"day": 1}))
        assert (job["state"], job["progress"], job["attempt"]) == ("completed", 60, 1)
        assert "half done\n" in job["log"]
        given = json.loads((site.folder / "given").read_text())
        assert given["type"] == "export"


async def test_a_command_is_terminated_when_its_job_is_cancelled(site: Site) -> None:
    """The command gets SIGTERM, and its output appears in the log while it runs."""
    (site.folder / "endless").touch()
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("exports", "export")

        async def condition_holds() -> bool:
            return "half done" in (await job.info())["log"]

        await until(condition_holds, "it has printed something")
        await job.cancel()
        found = await wait_until_finished(job)
        assert found["state"] == "cancelled"
        assert "asked to end" in found["failures"][0]["log"]


async def test_a_command_that_ignores_sigterm_is_killed_after_the_grace_period(site: Site) -> None:
    """Killing the command frees its slot for the next job."""
    for name in ("endless", "deaf"):
        (site.folder / name).touch()
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("exports", "export")
        await until((site.folder / "waits").exists)
        began = trio.current_time()
        await job.cancel(grace="1s")
        assert (await wait_until_finished(job))["state"] == "cancelled"
        assert trio.current_time() - began >= 1
        for name in ("endless", "deaf"):
            (site.folder / name).unlink()
        assert (await wait_until_finished(await client.submit("exports", "export")))[
            "state"
        ] == "completed"


async def test_a_snooze_uses_no_attempt(site: Site) -> None:
    """A function raises Snooze, and a command exits with 75."""
    (site.folder / "busy").touch()
    async with open_trio_client(site.endpoint) as client:
        early = await client.submit("work", "early", max_attempts=1)
        command = await client.submit("exports", "export", max_attempts=1)
        assert await early.wait(timeout=LONG) == 1
        found = await wait_until_finished(command)
        assert (found["state"], found["attempt"], found["failures"]) == ("completed", 1, [])
        assert not (site.folder / "busy").exists()


async def test_a_function_reports_progress_and_sees_cancellation(site: Site) -> None:
    """The function sees the cancellation long before the grace period expires."""
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("work", "careful")

        async def condition_holds() -> bool:
            found = await job.info()
            return bool(found["progress"] == 40 and found["log"] == "at work\n")

        await until(condition_holds, "the job has reported progress")
        await job.cancel(grace="10m")
        found = await wait_until_finished(job)
        assert found["state"] == "cancelled"
        assert found["failures"][0]["log"] == "at work\ntold to end\n"


async def test_a_blocked_function_is_killed_after_the_grace_period(site: Site) -> None:
    """The handler process is restarted and runs the next job."""
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("work", "endless")
        await until((site.folder / "endless").exists)
        began = trio.current_time()
        await job.cancel(grace="1s")
        assert (await wait_until_finished(job))["state"] == "cancelled"
        assert trio.current_time() - began >= 1
        assert await (await client.submit("work", "double", 1)).wait(timeout=LONG) == {"twice": 2}


@pytest.mark.slow
async def test_the_timeout_of_a_job_ends_its_attempt(site: Site) -> None:
    """The job's timeout applies regardless of the handler's."""
    async with open_trio_client(site.endpoint) as client:
        job = await wait_until_finished(
            await client.submit("work", "endless", timeout="300ms", max_attempts=1)
        )
        assert job["state"] == "dead"
        assert "timeout" in job["failures"][0]["error"]


async def test_an_event_becomes_a_job_that_runs(site: Site) -> None:
    """The handler receives the event, and the job can be inspected afterwards."""
    async with open_trio_client(site.endpoint) as client:
        earlier = await client.queue("hooks").list(name="copy")
        await client.publish("orders.placed", b"paid", key="a")
        await until(lambda: client.get("copy/a"), "the job has run")
        jobs = await client.queue("hooks").list(name="copy")
        (job,) = [each for each in jobs if each not in earlier]
        assert job["state"] == "completed"


async def test_a_dead_letter_has_each_attempt_with_its_output(site: Site) -> None:
    """The output is what a function logs or a command prints."""
    async with open_trio_client(site.endpoint) as client:
        revision = await client.publish("bills.new", b"")
        for handler in ("bill", "print"):
            assert (await client.wait_handled(handler, revision)).state == "dead_letter"
        letter = await client.request("dlq.show", ["hook.bill", revision])
        first, second = letter["failures"]
        assert (first["number"], first["log"]) == (1, "looking attempt=1\n")
        assert (second["number"], second["log"]) == (2, "looking attempt=2\n")
        assert "no such customer" in second["error"]
        assert "Traceback (most recent call last)" in second["error"]
        assert first["started_ms"] <= first["ended_ms"] <= second["started_ms"]
        letter = await client.request("dlq.show", ["hook.print", revision])
        (only,) = letter["failures"]
        assert (only["error"], only["log"]) == ("exit status 7", "to paper")


async def test_completions_are_counted_per_handler(site: Site) -> None:
    """Handlers that share a queue are counted separately, although the queue's counts cover them
    all."""
    async with open_trio_client(site.endpoint) as client:

        async def counts() -> dict[str, int]:
            rows = {row["handler"]: row for row in await client.request("hooks.metrics", [None])}
            return {name: rows[name]["local"]["completed"] for name in ("double", "write")}

        before = await counts()
        for _ in range(3):
            await (await client.submit("work", "double", 1)).wait(timeout=LONG)

        async def condition_holds() -> bool:
            return await counts() == {**before, "double": before["double"] + 3}

        await until(condition_holds, "the node has counted every completion")
        rows = {row["handler"]: row["queue"] for row in await client.hooks.list()}
        assert (rows["double"], rows["bill"]) == ("work", None)


async def test_an_outcome_does_not_overtake_a_log_report(autojump_clock: MockClock) -> None:
    """The report is slow to commit, as when it is resent. After the outcome it would be fenced."""
    applied: list[object] = []

    class SlowReports:
        async def submit(self, name: str, args: list[str]) -> None:
            await trio.sleep(1 if name == "job.note" else 0)
            applied.extend(args)

    unused: Any = None
    client: Any = SlowReports()
    async with trio.open_nursery() as nursery:
        requests = LocalRequests(unused, client, unused, Random(0), nursery)
        requests.request_nowait("job.note", ["log"], lambda response: None)
        await requests.request("group.settle", ["outcome"])
    assert applied == ["log", "outcome"]


@pytest.mark.slow
async def test_a_job_with_a_malformed_event_is_dead(site: Site) -> None:
    """A job with the event content type and an invalid payload does not crash the node."""
    async with open_trio_client(site.endpoint) as client:
        job = await client.submit("hooks", "copy", b"made up", content_type=EVENT_TYPE)
        assert (await wait_until_finished(job))["state"] == "dead"
        assert await (await client.submit("work", "double", 2)).wait(timeout=LONG) == {"twice": 4}
