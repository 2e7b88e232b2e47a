"""Jobs on a node with a handler host and commands, as people run it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

from cluster.client import open_client
from cluster.client.jobs import JobHandle
from hooks.jobs.submission import EVENT_TYPE
from tests.cluster.cli_node import running_node
from tests.waiting import until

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
    time.sleep(2.5)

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

@hook("bills.*", retry_count=1)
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
retry_count = 0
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
    """A node with handlers, and where its files are."""

    endpoint: str
    folder: Path


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("workers")
    (folder / "chores.py").write_text(MODULE)
    (folder / "export.sh").write_text(COMMAND)
    with running_node(folder, HANDLERS) as endpoint:
        yield Site(endpoint, folder)


async def ended(job: JobHandle) -> dict[str, Any]:
    """What is known of it when it is over."""

    async def ask() -> bool:
        return (await job.info())["ended_ms"] is not None

    await until(ask, "the job is over")
    return await job.info()


async def test_what_a_function_returns_is_the_result_or_effects(site: Site) -> None:
    """Effects are there when the job is completed."""
    async with open_client(site.endpoint) as client:
        job = await client.submit("work", "double", 21)
        assert await job.wait() == {"twice": 42}
        assert (await job.info())["log"] == "doubling number=21\n"
        job = await client.submit("work", "write.this", "text")
        assert await job.wait() is None
        entry = await client.get("write.this")
        assert entry is not None
        assert entry.value == b'"text"'


async def test_a_job_may_take_longer_than_a_short_lease(site: Site) -> None:
    """Its node asks for more time, and does not give it up meanwhile."""
    async with open_client(site.endpoint) as client:
        await client.queue("short").define(lease="1s")
        assert await (await client.submit("short", "patient")).wait(timeout="20s") is None
        assert (site.folder / "starts").read_text() == "+"


async def test_what_a_command_prints_is_the_log(site: Site) -> None:
    """It gets the job as commands get events."""
    async with open_client(site.endpoint) as client:
        job = await ended(await client.submit("exports", "export", {"day": 1}))
        assert (job["state"], job["progress"], job["attempt"]) == ("completed", 60, 1)
        assert "half done\n" in job["log"]
        given = json.loads((site.folder / "given").read_text())
        assert given["type"] == "export"


async def test_a_command_is_asked_to_end_when_its_job_is_cancelled(site: Site) -> None:
    """And has written to the log while it ran."""
    (site.folder / "endless").touch()
    async with open_client(site.endpoint) as client:
        job = await client.submit("exports", "export")

        async def ask() -> bool:
            return "half done" in (await job.info())["log"]

        await until(ask, "it has printed something")
        await job.cancel()
        found = await ended(job)
        assert found["state"] == "cancelled"
        assert "asked to end" in found["failures"][0]["log"]


async def test_a_command_that_does_not_listen_is_ended_after_the_grace_time(site: Site) -> None:
    """Its place is free for the next one."""
    for name in ("endless", "deaf"):
        (site.folder / name).touch()
    (site.folder / "waits").unlink(missing_ok=True)
    async with open_client(site.endpoint) as client:
        job = await client.submit("exports", "export")
        await until((site.folder / "waits").exists)
        began = trio.current_time()
        await job.cancel(grace="1s")
        assert (await ended(job))["state"] == "cancelled"
        assert trio.current_time() - began >= 1
        for name in ("endless", "deaf"):
            (site.folder / name).unlink()
        assert (await ended(await client.submit("exports", "export")))["state"] == "completed"


async def test_not_yet_uses_up_no_attempt(site: Site) -> None:
    """A function raises Snooze, and a command exits with 75."""
    (site.folder / "busy").touch()
    async with open_client(site.endpoint) as client:
        early = await client.submit("work", "early", max_attempts=1)
        command = await client.submit("exports", "export", max_attempts=1)
        assert await early.wait() == 1
        found = await ended(command)
        assert (found["state"], found["attempt"], found["failures"]) == ("completed", 1, [])
        assert not (site.folder / "busy").exists()


async def test_a_function_tells_how_far_it_is_and_hears_that_it_is_cancelled(site: Site) -> None:
    """Long before the grace time is over."""
    async with open_client(site.endpoint) as client:
        job = await client.submit("work", "careful")

        async def ask() -> bool:
            found = await job.info()
            return bool(found["progress"] == 40 and found["log"] == "at work\n")

        await until(ask, "it has told how far it is")
        await job.cancel(grace="10m")
        found = await ended(job)
        assert found["state"] == "cancelled"
        assert found["failures"][0]["log"] == "at work\ntold to end\n"


async def test_a_function_that_cannot_hear_is_ended_after_the_grace_time(site: Site) -> None:
    """Its process is started anew, and goes on with the next job."""
    async with open_client(site.endpoint) as client:
        job = await client.submit("work", "endless")
        await until((site.folder / "endless").exists)
        began = trio.current_time()
        await job.cancel(grace="1s")
        assert (await ended(job))["state"] == "cancelled"
        assert trio.current_time() - began >= 1
        assert await (await client.submit("work", "double", 1)).wait() == {"twice": 2}


async def test_the_timeout_of_a_job_ends_its_attempt(site: Site) -> None:
    """Whatever the handler has."""
    async with open_client(site.endpoint) as client:
        job = await ended(await client.submit("work", "endless", timeout="300ms", max_attempts=1))
        assert job["state"] == "dead"
        assert "timeout" in job["failures"][0]["error"]


async def test_an_event_becomes_a_job_that_runs(site: Site) -> None:
    """The handler gets the event, and the job is there to be looked at."""
    async with open_client(site.endpoint) as client:
        await client.publish("orders.placed", b"paid", key="a")
        await until(lambda: client.get("copy/a"), "the job has run")
        (job,) = await client.queue("hooks").list(name="copy")
        assert job["state"] == "completed"


async def test_a_dead_letter_has_each_attempt_with_its_output(site: Site) -> None:
    """What a function logs, and what a command prints."""
    async with open_client(site.endpoint) as client:
        revision = await client.publish("bills.new", b"")
        for handler in ("bill", "print"):
            assert (await client.wait_handled(handler, revision)).state == "dead_letter"
        letter = await client.request("dlq.show", ["hook.bill", revision])
        first, second = letter["failures"]
        assert (first["number"], first["log"]) == (1, "looking attempt=1\n")
        assert (second["number"], second["log"]) == (2, "looking attempt=2\n")
        assert "no such customer" in second["error"]
        assert first["started_ms"] <= first["ended_ms"] <= second["started_ms"]
        letter = await client.request("dlq.show", ["hook.print", revision])
        (only,) = letter["failures"]
        assert (only["error"], only["log"]) == ("exit status 7", "to paper")


async def test_what_each_handler_of_a_queue_did_is_counted(site: Site) -> None:
    """Also where several have one queue, whose own counts are those of all."""
    async with open_client(site.endpoint) as client:

        async def counts() -> dict[str, int]:
            rows = {row["handler"]: row for row in await client.request("hooks.metrics", [None])}
            return {name: rows[name]["local"]["completed"] for name in ("double", "write")}

        before = await counts()
        for _ in range(3):
            await (await client.submit("work", "double", 1)).wait()

        async def ask() -> bool:
            return await counts() == {**before, "double": before["double"] + 3}

        await until(ask, "the node has heard of the end of each")
        rows = {row["handler"]: row["queue"] for row in await client.hooks.list()}
        assert (rows["double"], rows["bill"]) == ("work", None)


async def test_a_job_that_only_says_to_be_an_event_is_dead(site: Site) -> None:
    """The node goes on."""
    async with open_client(site.endpoint) as client:
        job = await client.submit("hooks", "copy", b"made up", content_type=EVENT_TYPE)
        assert (await ended(job))["state"] == "dead"
        assert await (await client.submit("work", "double", 2)).wait() == {"twice": 4}
