"""Tests for submitting and consuming jobs with the trio, asyncio and blocking clients."""

import asyncio
import time
from collections.abc import Iterator

import pytest
import trio

import tremula
from tests.harness.waiting import until_sync
from tremula.client import asyncio as in_asyncio
from tremula.client import blocking, open_trio_client
from tremula.client.api.effects import put, submit
from tremula.client.connection.connector import Endpoint
from tremula.errors import Fenced, JobFailed, LimitExceeded, Malformed, Rejected, Timeout


@pytest.fixture
def client(host_and_port: Endpoint) -> Iterator[blocking.BlockingClient]:
    """Open a new client for each test."""
    with blocking.open_client([host_and_port]) as opened:
        yield opened


def test_fetching_the_next_job_completes_the_previous_one(client: blocking.BlockingClient) -> None:
    """Fetching the next job completes the previous one, and the submitter can wait for its
    result."""
    client.queue("mail").define(backoff=["1h"])
    job = client.submit("mail", "send", {"to": "ann"}, headers={"a": "b"}, tags=["x"], key="k")
    last = client.submit("mail", "send", b"\x00")
    assert (job.queue, job.is_new) == ("mail", True)
    with client.jobs("mail") as jobs:
        got = next(jobs)
        assert (got.id, got.name, got.key, got.attempt) == (job.id, "send", "k", 1)
        assert (got.content(), got.headers) == ({"to": "ann"}, {"a": "b"})
        assert next(jobs).content() == b"\x00"
        assert job.wait() is None
        assert job.info()["state"] == "completed"
    info = last.info()
    assert (info["state"], info["attempt"]) == ("scheduled", 1)
    assert "without settling" in info["failures"][0]["error"]


def test_results_and_effects_are_stored_on_completion(client: blocking.BlockingClient) -> None:
    """Results round-trip, including bytes, and follow-up jobs are submitted on completion."""
    with client.jobs("results") as jobs:
        for result in ({"n": [1, 2.5, "é"]}, b"123", "text", 0):
            job = client.submit("results", "any")
            next(jobs).complete(result, [put("r", "1"), submit("results.next", "more", [1])])
            assert job.wait() == result
        client.submit("results", "any")
        got = next(jobs)
        with pytest.raises(LimitExceeded, match="result_bytes_max"):
            got.complete("x" * 2**20)
    assert [each["name"] for each in client.queue("results.next").list()] == ["more"] * 4


def test_an_exception_fails_the_job_and_not_its_worker(client: blocking.BlockingClient) -> None:
    """An exception in a job's `with` block fails the job, and the end of the traceback is
    stored."""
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


def test_an_uncaught_exception_is_recorded_on_the_job(host_and_port: Endpoint) -> None:
    """An exception that leaves both the loop and the client's block is recorded on the job."""

    def work(error: BaseException) -> None:
        with blocking.open_client([host_and_port]) as client:
            for _ in client.jobs("left"):
                raise error

    with blocking.open_client([host_and_port]) as client:
        client.queue("left").define(backoff=["1h"])
        job = client.submit("left", "any")
        with pytest.raises(ZeroDivisionError):
            work(ZeroDivisionError("division by zero"))
        assert job.retry()
        with pytest.raises(KeyboardInterrupt):
            work(KeyboardInterrupt())
        info = job.info()
        assert [each["error"].splitlines()[0] for each in info["failures"]] == [
            "ZeroDivisionError: division by zero"
        ]
        assert (info["state"], info["attempt"]) == ("ready", 1)  # Ctrl-C uses no attempt


def test_a_worker_can_snooze_fail_or_give_up(client: blocking.BlockingClient) -> None:
    """A snooze uses no attempt, and `give_up` makes the job dead."""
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


def test_a_worker_is_notified_of_cancellation(client: blocking.BlockingClient) -> None:
    """The worker learns of the cancellation, and the job ends as cancelled even if it then
    fails."""
    with client.jobs("cancels") as jobs:
        waiting = client.submit("cancels", "any", delay="1h")
        assert waiting.cancel()
        assert not waiting.cancel()
        job = client.submit("cancels", "any")
        got = next(jobs)
        assert got.progress(50, "half")
        assert job.cancel(grace="10m")
        assert not got.progress(60)
        assert got.cancelled
        got.fail("stopped")
        with pytest.raises(JobFailed, match="cancelled"):
            job.wait()
        assert job.info()["failures"][0]["log"] == "half\n"


def test_unique_jobs_are_deduplicated(client: blocking.BlockingClient) -> None:
    """Without a key, jobs with the same name and payload are duplicates."""
    first = client.submit("unique", "report", {"day": 1}, unique="1h")
    second = client.submit("unique", "report", {"day": 1}, unique="1h")
    assert (second.id, second.is_new) == (first.id, False)
    assert client.submit("unique", "report", {"day": 2}, unique="1h").is_new
    with pytest.raises(Rejected, match="job_exists"):
        client.submit("unique", "report", {"day": 1}, unique=True, if_exists="refuse")


@pytest.mark.slow
def test_bulk_operations(client: blocking.BlockingClient) -> None:
    """Jobs submitted in bulk keep their order and can be counted, listed, changed and cancelled."""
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


def test_invalid_input_is_explained(client: blocking.BlockingClient) -> None:
    """Invalid input raises an error that says what is wrong, with a suggestion for misspellings."""
    with pytest.raises(Malformed, match='did you mean "priority"'):
        client.submit("wrong", "any", priorty="high")  # type: ignore[call-arg]
    with pytest.raises(Malformed, match="JSON"):
        client.submit("wrong", "any", object())
    with pytest.raises(Malformed, match="delay"):
        client.submit("wrong", "any", delay="soon")
    with pytest.raises(Malformed, match='did you mean "lease"'):
        client.queue("wrong").define(leas="1m")  # type: ignore[call-arg]
    with pytest.raises(Malformed, match="expected 1ms to 12h"):
        client.submit("wrong", "any", timeout="2d")
    with pytest.raises(Malformed, match="expected only submit"):
        client.submit_many([put("k", "v")])
    for functions in ([], print, {"send": print}):
        with pytest.raises(Malformed, match="expected a list of functions"):
            client.work("wrong", functions)
    with pytest.raises(Malformed, match="has neither @job nor @workflow"):
        client.work("wrong", [print])
    with pytest.raises(Malformed, match="grace_ms"):
        client.work("wrong", [tremula.job("wrong", name="f")(lambda job: None)], grace_ms=1)
    with pytest.raises(Rejected, match="payload has at most"):
        client.submit("wrong", "any", b"x" * (1 << 20) + b"x")
    with pytest.raises(Rejected, match="no queue"):
        client.queue("wrong").info()
    with pytest.raises(Timeout, match=r'waiting for job \d+ of queue "slow" after 50 ms'):
        client.submit("slow", "any").wait(timeout="50ms")


def test_under_asyncio(host_and_port: Endpoint) -> None:
    """The asyncio client has the same job API."""

    async def work() -> list[object]:
        async with in_asyncio.open_asyncio_client([host_and_port]) as client:
            submitted = [await client.submit("aio", "n", n) for n in range(5)]
            got = []
            async with client.jobs("aio") as jobs:
                async for job in jobs:
                    async with job:
                        got.append(job.content())
                        await job.complete(job.content() * 2)
                    if len(got) == 5:
                        break
            return [*got, await submitted[4].wait()]

    assert asyncio.run(work()) == [0, 1, 2, 3, 4, 8]


def test_a_repeated_fetch_gets_jobs(client: blocking.BlockingClient) -> None:
    """A repeated fetch returns jobs even if it is the node's first for that queue and is not
    parked."""
    job = client.submit("again", "any", b"payload")
    client.request("group.join", ["job.again", "w", 10_000])
    fetch = ["job.again", "w", 1, 1_000, 0]
    _, _, ((attempt, fields, *_),), _ = client.request("group.fetch", fetch)
    assert (attempt, fields[0], fields[1]) == (1, job.id, "any")


def test_a_transaction_submits_jobs_atomically(client: blocking.BlockingClient) -> None:
    """A job is submitted atomically with the transaction's other changes."""
    job = submit("txn", "any", 1, unique_key="u", if_exists="refuse")
    taken = client.txn([], then=[put("t", "1"), job])
    assert taken.results[1][1] is True
    with pytest.raises(Rejected, match="job_exists"):
        client.txn([], then=[put("t", "2"), job])
    entry = client.get("t")
    assert entry is not None
    assert entry.value == b"1"


async def test_a_fetch_that_does_not_wait_gets_jobs_too(host_and_port: Endpoint) -> None:
    """A retried fetch does not wait. It must not treat job ids as event revisions."""
    async with open_trio_client([host_and_port]) as client:
        job = await client.submit("by-hand", "any")
        await client.request("group.join", ["job.by-hand", "me", 10_000])
        session = await client.request("session.open")
        args = ["job.by-hand", "me", 1, 1 << 20, 0]
        _, _, found, _ = await client.request("group.fetch", args, identity=(session, 1))
        ((attempt, (job_id, name, *_)),) = found
        assert (attempt, job_id, name) == (1, job.id, "any")


@pytest.mark.slow
def test_leaving_the_loop_releases_the_job(client: blocking.BlockingClient) -> None:
    """Leaving the loop fails the job, unless the program still holds a reference to it."""

    def first_job_id() -> int:
        return next(found.id for found in client.jobs("breaks"))

    client.queue("breaks").define(backoff=["1h"])
    job = client.submit("breaks", "any")
    assert first_job_id() == job.id
    until_sync(lambda: job.info()["state"] != "running")
    assert "without settling" in job.info()["failures"][0]["error"]
    assert job.retry()
    kept = next(client.jobs("breaks"))
    time.sleep(1.5)  # sleep: work that outlasts the lease
    kept.complete("mine")
    assert job.wait() == "mine"


def test_waiters_follow_a_moved_job(host_and_port: Endpoint) -> None:
    """A worker waiting on the target queue gets the job, and the submitter gets the result."""

    async def main() -> None:
        async with open_trio_client([host_and_port]) as client, client.jobs("arrival") as jobs:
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
