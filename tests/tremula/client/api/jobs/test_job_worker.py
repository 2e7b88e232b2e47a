"""Job workers: what happens to a job when its function returns, raises or hangs."""

import asyncio
import ctypes
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
import trio

import tremula
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tremula import JobContext
from tremula.client import asyncio as in_asyncio
from tremula.client import blocking
from tremula.client.api.jobs.member import _JobIntake
from tremula.client.blocking import BlockingClient
from tremula.client.connection.connector import Endpoint
from tremula.effects import put, submit
from tremula.errors import Closed, JobFailed
from tremula.runtime.api.exceptions import GiveUp, Snooze, Stopped

LONG = f"{TIMEOUT_S:.0f}s"


def any_job(queue: str, function: Callable[[Any], Any]) -> Any:
    """Declare a copy of a function for all jobs of a queue."""
    return tremula.job(queue, ">")(partial(function))


class Worker:
    """A client whose workers run in threads until the test ends."""

    def __init__(self, host_and_port: Endpoint) -> None:
        self.client = blocking.open_client([host_and_port])
        self._threads: list[threading.Thread] = []

    def start(self, queue: str, *functions: Any, **options: Any) -> None:
        def work() -> None:
            try:
                self.client.work(queue, functions, **options)
            except Closed:
                pass

        self._threads.append(threading.Thread(target=work))
        self._threads[-1].start()

    def stop(self) -> None:
        self.client.close()
        for thread in self._threads:
            thread.join()


@pytest.fixture
def worker(host_and_port: Endpoint) -> Iterator[Worker]:
    """Provide a `Worker`, and stop it after the test."""
    instance = Worker(host_and_port)
    yield instance
    instance.stop()


@pytest.fixture
def client(worker: Worker) -> BlockingClient:
    """Return the worker's client."""
    return worker.client


def test_functions_are_selected_by_job_name(worker: Worker, client: BlockingClient) -> None:
    """A function returns a value or effects."""

    @tremula.job("named")
    def square(job: JobContext) -> int:
        assert job.progress(50)
        return int(job.content()) ** 2

    @tremula.job("named")
    async def later(job: Any) -> list[Any]:
        return [put("w", "1"), submit(job.queue, "square", 3)]

    client.queue("named").define(max_attempts=1)
    worker.start("named", square, later, concurrency=4)
    assert client.submit("named", "square", 12).wait() == 144
    client.submit("named", "later").wait()
    assert client.get("w") is not None


@pytest.mark.parametrize(
    ("error", "expected_text"),
    [
        (ValueError("bad"), "ValueError: bad"),
        (GiveUp("never"), "never"),
        (SystemExit(3), "exit(3)"),
        (KeyboardInterrupt(), "KeyboardInterrupt"),
        (asyncio.CancelledError(), "ancelled"),
        (Stopped(), "Stopped"),
    ],
)
def test_a_function_that_raises_fails_its_job(
    worker: Worker, client: BlockingClient, error: BaseException, expected_text: str
) -> None:
    """The job fails with the error, and the worker continues with the next job."""

    def fail(job: JobContext) -> None:
        if job.content():
            raise error

    def on(loop: Any) -> Any:
        @tremula.job(queue, name=loop, loop=loop)
        async def fail_async(job: Any) -> None:
            fail(job)

        return fail_async

    queue = f"raises{type(error).__name__}"
    client.queue(queue).define(max_attempts=1)
    worker.start(queue, tremula.job(queue, name="sync")(fail), on("trio"), on("asyncio"))
    for name in ("sync", "trio", "asyncio"):
        failed = client.submit(queue, name, 1)
        client.submit(queue, name, 0).wait(timeout="90s")
        with pytest.raises(JobFailed) as raised:
            failed.wait()
        assert expected_text in str(raised.value)


def test_a_function_can_snooze_its_job(worker: Worker, client: BlockingClient) -> None:
    """The snoozed attempt does not count."""
    ready: list[bool] = []

    def early(job: JobContext) -> int:
        if not ready:
            ready.append(True)
            raise Snooze("50ms")
        return int(job.attempt)

    worker.start("early", any_job("early", early))
    assert client.submit("early", "any", max_attempts=1).wait() == 1


def test_an_unserializable_result_is_dropped(worker: Worker, client: BlockingClient) -> None:
    """The job completes without a result and is not run again."""
    worker.start("odd", any_job("odd", lambda job: object()))
    job = client.submit("odd", "any")
    assert job.wait() is None
    assert "the result is not kept" in job.info()["log"]


async def test_a_refused_log_is_reported(host_and_port: Endpoint, caplog: Any) -> None:
    """Here, the cluster has taken the job from its worker."""
    async with tremula.open_trio_client([host_and_port]) as client, client.jobs("late_log") as jobs:
        handle = await client.submit("late_log", "any")
        job = await jobs.take()
        await handle.cancel(grace="0s")
        job.report_nowait((None, "too late\n"))
        await until(lambda: "was not recorded" in caplog.text)


def _spin(job: JobContext) -> None:
    while True:
        time.sleep(0.01)  # sleep: a job that never ends


async def _sleep(job: Any) -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("function", [_spin, _sleep])
def test_an_attempt_stops_on_timeout_or_cancellation(
    worker: Worker, client: BlockingClient, function: Callable[[Any], Any]
) -> None:
    """A timeout or a cancellation stops even a function that never checks for it."""
    queue = f"times{function.__name__}"
    worker.start(queue, any_job(queue, function), grace="100ms")
    timed = client.submit(queue, "any", timeout="200ms", max_attempts=1)
    with pytest.raises(JobFailed, match="no end after 200ms"):
        timed.wait()
    cancelled = client.submit(queue, "any")
    until_sync(lambda: cancelled.info()["state"] == "running")
    cancelled.cancel()
    with pytest.raises(JobFailed, match="cancelled"):
        cancelled.wait()


async def test_a_cancellation_may_overtake_its_job(
    host_and_port: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both can arrive in one read, and their tasks then run in any order."""
    is_overtaken = trio.Event()
    fetch, cancel = _JobIntake._fetch, _JobIntake._cancel

    async def fetch_late(intake: _JobIntake) -> Any:
        response = await fetch(intake)
        if response is not None and not is_overtaken.is_set():
            await handle.cancel(grace="1h")
            await is_overtaken.wait()
        return response

    def note_cancellation(intake: _JobIntake, job_id: int) -> None:
        cancel(intake, job_id)
        is_overtaken.set()

    monkeypatch.setattr(_JobIntake, "_fetch", fetch_late)
    monkeypatch.setattr(_JobIntake, "_cancel", note_cancellation)
    async with tremula.open_trio_client([host_and_port]) as client, trio.open_nursery() as nursery:
        await client.queue("overtaken").define(lease="1h")  # so that no extension notices it
        handle = await client.submit("overtaken", "any")
        nursery.start_soon(client.work, "overtaken", [any_job("overtaken", _sleep)])
        with pytest.raises(JobFailed, match="cancelled"):
            await handle.wait()
        nursery.cancel_scope.cancel()


@pytest.mark.slow
def test_a_slow_job_does_not_keep_other_jobs_from_other_workers(
    worker: Worker, client: BlockingClient
) -> None:
    """This holds however fast the preceding jobs were."""
    free = threading.Event()

    def run(job: JobContext) -> None:
        if job.content() == "slow":
            free.wait()

    worker.start("mixed", any_job("mixed", run))
    for handle in [client.submit("mixed", "any", n) for n in range(300)]:
        handle.wait()
    client.submit("mixed", "any", "slow")
    others = client.submit_many(submit("mixed", "any", n) for n in range(20))
    worker.start("mixed", any_job("mixed", run))
    for handle in others:
        handle.wait(timeout=LONG)
        assert handle.info()["attempt"] == 1
    free.set()


@pytest.mark.slow
def test_leases_are_renewed_while_a_function_blocks_the_event_loop(
    worker: Worker, host_and_port: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The function blocks until its lease is two seconds longer. A job that arrives meanwhile is
    not lost either."""
    monkeypatch.setenv("TREMULA_LOOP", "trio")  # the loop of the worker itself
    with blocking.open_client([host_and_port]) as other:

        def deadline_ms() -> int:
            leases = other.group("job.blocked").describe()["competing"]["leases"]
            return int(min(lease["deadline_elapsed_ms"] for lease in leases))

        async def block(job: Any) -> int:
            if job.name == "first":
                second.append(other.submit("blocked", "second"))
                leased = job.job.job
                first_ms, first_until = deadline_ms(), leased.until
                until_sync(lambda: deadline_ms() > first_ms + 2_000)
                until_sync(lambda: leased.until > first_until + 1, "the worker knows of it")
            return int(job.attempt)

        second: list[Any] = []
        other.queue("blocked").define(lease="8s", losses_max=1)
        worker.start("blocked", any_job("blocked", block), concurrency=2)
        assert other.submit("blocked", "first").wait(timeout="1m") == 1
        assert second[0].wait() == 1


@pytest.mark.slow
def test_a_function_that_holds_the_gil_is_named_as_the_cause(
    worker: Worker, client: BlockingClient, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker's log and the job's error both name the `lease` setting."""

    def hold_gil(job: JobContext) -> None:
        while True:  # The node shares this process, and its clock skips part of a long pause.
            ctypes.PyDLL(None).usleep(700_000)
            if "To allow for such pauses" in caplog.text:
                time.sleep(0.2)  # sleep: or each system call of the node would wait for the GIL

    # A busy machine may lose one such lease before the function has begun.
    client.queue("gil").define(lease="500ms", losses_max=2, backoff=["0s"])
    worker.start("gil", any_job("gil", hold_gil))
    with pytest.raises(JobFailed, match=r"worker_lost.*GIL.*`lease` \(now 500ms\)"):
        client.submit("gil", "hold").wait(timeout=LONG)
    until_sync(lambda: "cluster queue set gil --lease" in caplog.text)
    assert "To allow for such pauses" in caplog.text


def test_a_worker_runs_under_asyncio(host_and_port: Endpoint) -> None:
    """Async functions run in the program's own loop."""

    async def main() -> object:
        loop = asyncio.get_running_loop()

        async def run(job: JobContext) -> int:
            assert asyncio.get_running_loop() is loop
            job.progress(10)
            return int(job.content()) + 1

        async with in_asyncio.open_asyncio_client([host_and_port]) as client:
            working = asyncio.create_task(client.work("loops", [any_job("loops", run)]))
            result = await (await client.submit("loops", "any", 1)).wait()
            working.cancel()
            return result

    assert asyncio.run(main()) == 2


PROGRAM = """
import os, sys, time
from tremula import job, open_client

@job(sys.argv[2], name="any")
def run(job):
    os.write(1, b"begun\\n")  # one write, so lines do not interleave
    os.read(0, 1)  # until the test closes the pipe
    time.sleep(job.content())

with open_client(sys.argv[1]) as client:
    client.work(sys.argv[2], [run], concurrency=2, grace=sys.argv[3])
print("left")
"""


IN_A_THREAD = """
import asyncio, signal, sys, threading
from tremula import job, open_asyncio_client, open_client

@job("threads", name="any")
def run(job):
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

async def main():
    async with open_asyncio_client(sys.argv[1]) as client:
        await client.work("threads", [run])

if sys.argv[2] == "asyncio":
    asyncio.run(main())
else:
    with open_client(sys.argv[1]) as client:
        client.work("threads", [run])
"""


@pytest.mark.slow
@pytest.mark.parametrize("flavour", ["blocking", "asyncio"])
def test_a_signal_delivered_to_another_thread_stops_the_worker(
    flavour: str, host_and_port: Endpoint, client: BlockingClient
) -> None:
    """The main thread still handles the signal, and the worker exits."""
    job = client.submit("threads", "any")
    arguments = [
        sys.executable,
        "-c",
        IN_A_THREAD,
        f"{host_and_port[0]}:{host_and_port[1]}",
        flavour,
    ]
    assert subprocess.run(arguments, timeout=TIMEOUT_S, cwd=ROOT, check=False).returncode == 0
    assert job.info()["state"] == "completed"


@contextmanager
def worker_process(
    host_and_port: Endpoint, queue: str, grace: str
) -> Iterator[subprocess.Popen[str]]:
    """Run a worker process, wait until it has started two jobs, and kill it afterwards."""
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, f"{host_and_port[0]}:{host_and_port[1]}", queue, grace],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT,
    ) as process:  # fmt: skip
        try:
            assert process.stdout is not None
            assert [process.stdout.readline() for _ in range(2)] == ["begun\n"] * 2
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_a_worker_recovers_from_a_long_suspension(
    host_and_port: Endpoint, client: BlockingClient
) -> None:
    """It loses its leases while suspended, and takes jobs again after SIGCONT."""
    client.queue("signals").define(lease="1s", backoff=["0s"])
    jobs = [client.submit("signals", "any", 0) for _ in range(2)]  # the worker's concurrency
    with worker_process(host_and_port, "signals", LONG) as process:
        process.send_signal(signal.SIGSTOP)
        until_sync(lambda: all(job.info()["failures"] for job in jobs))
        process.send_signal(signal.SIGCONT)
        assert process.stdin is not None
        process.stdin.close()
        for job in jobs:
            job.wait(timeout=LONG)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("work_s", "grace", "state", "attempt"),
    [(0.3, LONG, "completed", 1), (600, "500ms", "ready", 0)],
)
def test_a_worker_shuts_down_gracefully_on_sigterm(
    host_and_port: Endpoint,
    client: BlockingClient,
    work_s: float,
    grace: str,
    state: str,
    attempt: int,
) -> None:
    """Jobs that finish within the grace period complete. The rest are released without penalty."""
    queue = f"sigterm-{state}"
    jobs = [client.submit(queue, "any", work_s) for _ in range(2)]
    with worker_process(host_and_port, queue, grace) as process:
        process.send_signal(signal.SIGTERM)
        assert process.communicate(timeout=TIMEOUT_S)[0] == "left\n"
        assert process.returncode == 0
    for job in jobs:
        info = job.info()
        assert (info["state"], info["attempt"], info["failures"]) == (state, attempt, [])
