"""Jobs as programs submit them and work on them, under trio, asyncio and no loop at all."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from cluster.client import asyncio as in_asyncio
from cluster.client import blocking
from cluster.client import open_client as open_trio_client
from cluster.client.connector import Endpoint
from cluster.client.effects import put, submit
from cluster.errors import Fenced, JobFailed, LimitExceeded, Malformed, Rejected, Timeout
from tests.cluster.cli_node import running_node
from tests.waiting import until_sync


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    """A node that runs for all tests of this file."""
    folder: Path = tmp_path_factory.mktemp("node")
    with running_node(folder) as address:
        host, _, port = address.rpartition(":")
        yield host, int(port)


@pytest.fixture
def client(endpoint: Endpoint) -> Iterator[blocking.BlockingClient]:
    """A client of its own for each test."""
    with blocking.open_client([endpoint]) as opened:
        yield opened


def test_a_job_goes_from_hand_to_hand(client: blocking.BlockingClient) -> None:
    """The next one is asked for: the one before is done, and its result can be waited for."""
    job = client.submit("mail", "send", {"to": "ann"}, headers={"a": "b"}, tags=["x"], key="k")
    last = client.submit("mail", "send", b"\x00")
    assert (job.queue, job.is_new) == ("mail", True)
    with client.jobs("mail") as jobs:
        got = next(jobs)
        assert (got.id, got.name, got.key, got.attempt) == (job.id, "send", "k", 1)
        assert (got.payload(), got.headers) == ({"to": "ann"}, {"a": "b"})
        assert next(jobs).payload() == b"\x00"
        assert job.wait() is None
        assert job.info()["state"] == "completed"
    shown = last.info()
    assert (shown["state"], shown["attempt"]) == ("scheduled", 1)
    assert "without settling" in shown["failures"][0]["error"]


def test_results_and_effects_go_with_the_end(client: blocking.BlockingClient) -> None:
    """A value comes back as it was, bytes too; further jobs are submitted with the end."""
    with client.jobs("results") as jobs:
        for result in ({"n": [1, 2.5, "é"]}, b"123", "text", 0):
            job = client.submit("results", "any")
            next(jobs).complete(result, [put("r", "1"), submit("results.next", "more", [1])])
            assert job.wait() == result
        client.submit("results", "any")
        got = next(jobs)
        with pytest.raises(LimitExceeded, match="result_bytes_max"):
            got.complete("x" * 70_000)
    assert [each["name"] for each in client.queue("results.next").list()] == ["more"] * 4


def test_an_exception_fails_the_job_and_not_its_worker(client: blocking.BlockingClient) -> None:
    """In the block of a job; its last lines are kept."""
    client.queue("block").define(backoff=["0s"], max_attempts=2)
    job = client.submit("block", "any")
    with client.jobs("block") as jobs:
        for _ in range(2):
            with next(jobs):
                raise ValueError("no such address")
        with pytest.raises(JobFailed, match="no such address"):
            job.wait()
        assert 'raise ValueError("no such address")' in job.info()["failures"][1]["error"]
        assert job.retry()
        with next(jobs) as again:
            assert again.attempt == 1
        job.wait()


def test_the_error_that_ends_the_program_is_that_of_the_job(endpoint: Endpoint) -> None:
    """It leaves the loop, and the block of the client."""

    def work(error: BaseException) -> None:
        with blocking.open_client([endpoint]) as client:
            for _ in client.jobs("left"):
                raise error

    with blocking.open_client([endpoint]) as client:
        job = client.submit("left", "any")
        with pytest.raises(ZeroDivisionError):
            work(ZeroDivisionError("division by zero"))
        assert job.retry()
        with pytest.raises(KeyboardInterrupt):
            work(KeyboardInterrupt())
        shown = job.info()
        assert [each["error"].splitlines()[0] for each in shown["failures"]] == [
            "ZeroDivisionError: division by zero"
        ]
        assert (shown["state"], shown["attempt"]) == ("ready", 1)  # nobody counts a Ctrl-C


def test_a_worker_says_not_yet_or_never(client: blocking.BlockingClient) -> None:
    """A snooze uses up no attempt; a job that is given up is dead."""
    job = client.submit("words", "any")
    with client.jobs("words") as jobs:
        next(jobs).snooze("0s")
        again = next(jobs)
        assert again.attempt == 1
        again.fail("try later", retry_in="1h")
        with pytest.raises(Fenced):
            again.complete()
        assert job.info()["state"] == "scheduled"
        assert job.retry()
        next(jobs).give_up("never")
        with pytest.raises(JobFailed, match="never"):
            job.wait()


def test_a_cancelled_job_hears_of_it(client: blocking.BlockingClient) -> None:
    """By an event, and whatever it says is its end."""
    with client.jobs("cancels") as jobs:
        waiting = client.submit("cancels", "any", delay="1h")
        assert waiting.cancel()
        assert not waiting.cancel()
        job = client.submit("cancels", "any")
        got = next(jobs)
        assert got.progress(50, "half")
        assert job.cancel(grace="5s")
        assert not got.progress(60)
        assert got.cancelled
        got.fail("stopped")
        with pytest.raises(JobFailed, match="cancelled"):
            job.wait()
        assert job.info()["failures"][0]["log"] == "half\n"


def test_a_second_submission_of_the_same(client: blocking.BlockingClient) -> None:
    """Without a key the same name and payload are the same job."""
    first = client.submit("unique", "report", {"day": 1}, unique="1h")
    second = client.submit("unique", "report", {"day": 1}, unique="1h")
    assert (second.id, second.is_new) == (first.id, False)
    assert client.submit("unique", "report", {"day": 2}, unique="1h").is_new
    with pytest.raises(Rejected, match="job_exists"):
        client.submit("unique", "report", {"day": 1}, unique=True, if_exists="refuse")


def test_many_jobs_at_once(client: blocking.BlockingClient) -> None:
    """In order; found, changed and counted by what they have in common."""
    handles = client.submit_many(submit("many", "a", n, tags=["t"]) for n in range(1_100))
    assert len({handle.id for handle in handles}) == 1_100
    queue = client.queue("many")
    assert queue.info()["waiting"] == 1_100
    found = [row["id"] for page in queue.every_job(tag="t") for row in page]
    assert found == [handle.id for handle in handles]
    assert queue.change(found[:10], priority="high") == 10
    assert queue.cancel(found[10:1_000]) == 990
    assert [queue.list(state="ready", limit=1)[0]["priority"]] == ["high"]
    queue.pause()
    assert queue.info()["paused"]
    queue.resume()


def test_what_is_wrong_is_said(client: blocking.BlockingClient) -> None:
    """With the nearest right thing, and before anything is sent."""
    with pytest.raises(Malformed, match='did you mean "priority"'):
        client.submit("wrong", "any", priorty="high")  # type: ignore[call-arg]
    with pytest.raises(Malformed, match="JSON"):
        client.submit("wrong", "any", {1, 2})
    with pytest.raises(Malformed, match="delay"):
        client.submit("wrong", "any", delay="soon")
    with pytest.raises(Malformed, match='did you mean "lease"'):
        client.queue("wrong").define(leas="1m")  # type: ignore[call-arg]
    with pytest.raises(Malformed, match="expected 1ms to 12h"):
        client.submit("wrong", "any", timeout="2d")
    with pytest.raises(Malformed, match="expected only submit"):
        client.submit_many([put("k", "v")])
    with pytest.raises(Malformed, match="expected a function"):
        client.work("wrong", {})
    with pytest.raises(Rejected, match="payload has at most"):
        client.submit("wrong", "any", b"x" * (1 << 20) + b"x")
    with pytest.raises(Rejected, match="no queue"):
        client.queue("wrong").info()
    with pytest.raises(Timeout):
        client.submit("slow", "any").wait(timeout="50ms")


def test_under_asyncio(endpoint: Endpoint) -> None:
    """The same, awaited."""

    async def work() -> list[object]:
        async with in_asyncio.open_client([endpoint]) as client:
            submitted = [await client.submit("aio", "n", n) for n in range(5)]
            got = []
            async with client.jobs("aio") as jobs:
                async for job in jobs:
                    async with job:
                        got.append(job.payload())
                        await job.complete(job.payload() * 2)
                    if len(got) == 5:
                        break
            return [*got, await submitted[4].wait()]

    assert asyncio.run(work()) == [0, 1, 2, 3, 4, 8]


def test_a_repeated_fetch_gets_jobs(client: blocking.BlockingClient) -> None:
    """From a node that was never asked for the queue before, and does not park it."""
    job = client.submit("again", "any", b"payload")
    client.request("group.join", ["job.again", "w", 10_000])
    fetch = ["job.again", "w", 1, 1_000, 0]
    _, _, ((attempt, fields, *_),), _ = client.request("group.fetch", fetch)
    assert (attempt, fields[0], fields[1]) == (1, job.id, "any")


def test_a_transaction_submits_jobs_or_nothing(client: blocking.BlockingClient) -> None:
    """Together with its other changes."""
    job = submit("txn", "any", 1, unique_key="u", if_exists="refuse")
    taken = client.txn([], then=[put("t", "1"), job])
    assert taken.results[1][1] is True
    with pytest.raises(Rejected, match="job_exists"):
        client.txn([], then=[put("t", "2"), job])
    entry = client.get("t")
    assert entry is not None
    assert entry.value == b"1"


async def test_a_fetch_that_does_not_wait_gets_jobs_too(endpoint: Endpoint) -> None:
    """As one is that a client repeats: the ids of jobs are revisions of other things."""
    async with open_trio_client([endpoint]) as client:
        job = await client.submit("by-hand", "any")
        await client.request("group.join", ["job.by-hand", "me", 10_000])
        session = await client.request("session.open")
        asked = ["job.by-hand", "me", 1, 1 << 20, 0]
        _, _, found, _ = await client.request("group.fetch", asked, identity=(session, 1))
        ((attempt, (identity, name, *_)),) = found
        assert (attempt, identity, name) == (1, job.id, "any")


@pytest.mark.slow
def test_a_loop_that_is_left_keeps_no_job(client: blocking.BlockingClient) -> None:
    """The program goes on; as long as it has the job, the job is its."""

    def look() -> int:
        return next(found.id for found in client.jobs("breaks"))

    job = client.submit("breaks", "any")
    assert look() == job.id
    until_sync(lambda: job.info()["state"] != "running")
    assert "without settling" in job.info()["failures"][0]["error"]
    assert job.retry()
    kept = next(client.jobs("breaks"))
    time.sleep(1.5)  # sleep: work that outlasts the lease
    kept.complete("mine")
    assert job.wait() == "mine"


def test_who_waits_for_a_job_finds_it_where_it_went(endpoint: Endpoint) -> None:
    """A worker that waits at the other queue gets it, and whoever waits for it gets the result."""

    async def main() -> None:
        async with open_trio_client([endpoint]) as client, client.jobs("arrival") as jobs:
            job = await client.submit("departure", "any")
            results = []

            async def work() -> None:
                for _ in range(2):
                    (await jobs.take()).complete_nowait("there")

            async def wait() -> None:
                results.append(await job.wait())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                nursery.start_soon(wait)
                first = await client.submit("arrival", "any")
                assert await first.wait() == "there"  # now the worker waits for the next one
                assert await client.queue("departure").move([job.id], "arrival") == 1
            assert results == ["there"]
            assert (await job.info())["queue"] == "arrival"

    trio.run(main)
