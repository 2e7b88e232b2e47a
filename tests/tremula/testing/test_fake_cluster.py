"""`FakeCluster` records effects, runs jobs on request, and refuses unsupported requests."""

import asyncio
import os
import ssl
from pathlib import Path
from typing import Any

import pytest
import trio

import tremula
from tests.harness.processes import RealCluster
from tremula import Effect, JobContext, Rejected, compare, job, submit
from tremula.testing import FakeCluster


@job("numbers")
def count_down(job: JobContext, number: int) -> list[Effect]:
    return [submit(count_down, number - 1)] if number else []


@job("numbers")
async def invert(job: JobContext, number: int) -> None:
    await job.client.publish("inverted", 1 / number)


def test_jobs_run_on_request(fake_cluster: FakeCluster) -> None:
    """Their follow-up jobs run too, but delayed ones and those of other functions wait."""
    effects = [
        submit(count_down, 2),
        submit(count_down.using(delay="1h", tags=("a",), backoff=("1s",)), 0),
        submit(invert, 0),
    ]
    fake_cluster.client.batch(effects)
    assert fake_cluster.effects() == effects
    assert len(fake_cluster.run_jobs(count_down)) == 3
    assert len(fake_cluster.run_jobs(count_down, scheduled=True)) == 1
    with pytest.raises(ZeroDivisionError):
        fake_cluster.run_jobs(invert)
    assert [each.state for each in fake_cluster.jobs(invert)] == ["scheduled"]


def test_delayed_jobs_run_in_the_order_of_their_times(fake_cluster: FakeCluster) -> None:
    """As they would on a node."""
    client = fake_cluster.client
    ids = [client.submit(count_down.using(delay=each), 0).id for each in ("7d", "1h", None)]
    assert [each.id for each in fake_cluster.run_jobs(count_down, scheduled=True)] == ids[::-1]


def test_a_returned_retry_is_raised(fake_cluster: FakeCluster) -> None:
    """Celery's tasks write `return self.retry()`, which must not complete the job."""

    @job("numbers")
    def hesitate(job: JobContext) -> object:
        return tremula.Retry("1s")

    fake_cluster.client.submit(hesitate)
    with pytest.raises(tremula.Retry):
        fake_cluster.run_jobs(hesitate)


@pytest.mark.slow
def test_an_endless_chain_of_jobs_fails(fake_cluster: FakeCluster) -> None:
    """The test would otherwise hang."""
    fake_cluster.client.submit(count_down, -1)
    with pytest.raises(RuntimeError, match="add a delay"):
        fake_cluster.run_jobs(count_down)


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())])
def test_async_tests_run_jobs(fake_cluster: FakeCluster, run: Any) -> None:
    """The blocking method points to the async one."""

    async def main() -> None:
        with pytest.raises(RuntimeError, match="run_jobs_async"):
            fake_cluster.run_jobs(invert)
        assert len(await fake_cluster.run_jobs_async(invert, count_down)) == 2

    fake_cluster.client.batch([submit(invert, 2), submit(count_down, 0)])
    run(main)
    assert [event.content() for event in fake_cluster.events("inverted")] == [0.5]


@pytest.mark.parametrize(
    "use",
    [
        lambda client: client.members(),
        lambda client: client.txn([compare("a", "lock", "=", 1)]),
        lambda client: client.submit(invert, 1).wait(),
        lambda client: client.lock("a").acquire(),
        lambda client: next(client.subscribe("a")),
        lambda client: client.work("numbers", [invert]),
    ],
    ids=["members", "txn", "wait", "lock", "subscribe", "work"],
)
def test_the_rest_is_refused(fake_cluster: FakeCluster, use: Any) -> None:
    """Nothing waits or retries."""
    with pytest.raises(Rejected, match="fixture local_cluster"):
        use(fake_cluster.client)


def test_a_configured_client_follows_each_cluster() -> None:
    """Its address and credentials are not used, and the environment is restored."""
    before = dict(os.environ)
    with FakeCluster():
        address = os.environ["TREMULA_ENDPOINTS"]
    with tremula.open_client(address, tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)) as client:
        for _ in range(20):
            with FakeCluster() as cluster:
                client.put("a", "1", expected_revision=0)
                assert len(cluster.effects()) == 1
                with pytest.raises(RuntimeError, match="one at a time"):
                    FakeCluster()
    assert os.environ == before


@pytest.mark.parametrize(
    ("method", "arguments", "options"),
    [
        ("put", ("a", "b"), {}),
        ("put", ("a", "b"), {"ttl": "1h"}),
        ("delete", ("a",), {}),
        ("publish", ("a", 1), {}),
        ("publish", ("a", 1), {"message_id": "m"}),
        ("publish_later", ("a", 1), {"delay": "1h"}),
        ("publish_later", ("a", 1), {"delay": "1h", "schema_version": "2"}),
        ("submit", ("a", "b"), {}),
    ],
)
def test_a_call_is_recorded_as_the_effect_of_its_name(
    fake_cluster: FakeCluster, method: str, arguments: tuple[Any, ...], options: dict[str, Any]
) -> None:
    """A test can compare the two."""
    getattr(fake_cluster.client, method)(*arguments, **options)
    assert fake_cluster.effects() == [getattr(tremula, method)(*arguments, **options)]


@job("numbers", max_attempts=1)
async def end(job: JobContext, how: str) -> None:
    if how == "fail":
        pytest.fail("not expected")
    if how == "members":
        await job.client.members()
    future = asyncio.get_running_loop().create_future()
    if how == "cancelled":
        future.cancel()
    await future


def test_no_exception_leaves_a_job_running(fake_cluster: FakeCluster) -> None:
    """`raise_errors=False` hides neither a failure of the test nor a limit of the fake."""

    async def time_out() -> None:
        async with asyncio.timeout(0):
            await fake_cluster.run_jobs_async(end, raise_errors=False)

    fake_cluster.client.batch(
        [submit(end, how) for how in ("cancelled", "fail", "members", "hang")]
    )
    for error in (pytest.fail.Exception, Rejected):
        with pytest.raises(error):
            fake_cluster.run_jobs(end, raise_errors=False)
    with pytest.raises(TimeoutError):
        asyncio.run(time_out())
    assert [each.state for each in fake_cluster.jobs()] == ["dead", "dead", "dead", "ready"]


@pytest.mark.slow
async def test_a_connected_trio_client_moves_or_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A subscription's position means nothing in another cluster, so its client stays."""
    async with RealCluster(tmp_path, "a") as real, real.client() as idle, real.client() as busy:
        await idle.publish("t", "1")
        async with busy.subscribe("t", start="earliest") as events:
            await anext(events)
            with FakeCluster() as fake:
                await idle.put("a", "1")
                assert len(fake.effects()) == 1
                assert not caplog.messages
                assert [await busy.get("a"), await busy.get("a")] == [None, None]
        assert await idle.get("a") is None
    assert caplog.text.count("does not use the cluster of this test") == 1
