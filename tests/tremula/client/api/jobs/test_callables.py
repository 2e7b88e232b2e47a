"""`work` completes a job only if its function ran, in the blocking, asyncio and trio clients."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pytest
import trio

import tremula
from tests.hooks.callable_kinds import NOT_RUN, REFUSED, runnable
from tremula.client import asyncio as asyncio_client
from tremula.client import blocking, open_trio_client
from tremula.client.api.effects import put
from tremula.errors import Closed, JobFailed, Malformed

Functions = dict[str, Callable[[Any], Any]]


def _jobs(queue: str, functions: Functions) -> list[Any]:
    """Declare copies, because a decorator marks the callable itself."""
    return [tremula.job(queue, name=name)(partial(each)) for name, each in functions.items()]


def _work(job: Any) -> object:
    assert job.progress(50)
    return _result(job)


async def _async_work(job: Any) -> object:
    assert await job.request("get", ["missing"]) is None
    return _result(job)


def _result(job: Any) -> object:
    if job.content() == "raise":
        raise ValueError("it ran")
    return job.name


def _blocking(endpoint: str, functions: Functions, stop: threading.Event) -> None:
    def work() -> None:
        with suppress(Closed):
            client.work("blocking", _jobs("blocking", functions))

    with blocking.open_client(endpoint) as client:
        thread = threading.Thread(target=work)
        thread.start()
        stop.wait()
    thread.join()


def _asyncio(endpoint: str, functions: Functions, stop: threading.Event) -> None:
    async def returns_task(job: Any) -> object:
        return asyncio.create_task(_async_work(job))

    async def main() -> None:
        async with asyncio_client.open_asyncio_client(endpoint) as client:
            jobs = _jobs("asyncio", functions | {"task": returns_task})
            task = asyncio.create_task(client.work("asyncio", jobs))
            await asyncio.to_thread(stop.wait)
            task.cancel()

    asyncio.run(main())


def _trio(endpoint: str, functions: Functions, stop: threading.Event) -> None:
    async def main() -> None:
        async with open_trio_client(endpoint) as client, trio.open_nursery() as nursery:
            nursery.start_soon(client.work, "trio", _jobs("trio", functions))
            await trio.to_thread.run_sync(stop.wait)
            nursery.cancel_scope.cancel()

    trio.run(main)


@contextmanager
def _worker(endpoint: str, kind: str, functions: Functions) -> Iterator[None]:
    stop = threading.Event()
    target = {"blocking": _blocking, "asyncio": _asyncio, "trio": _trio}[kind]
    thread = threading.Thread(target=target, args=(endpoint, functions, stop))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking", "asyncio", "trio"])
def test_a_job_ends_as_the_wrapped_work_does(endpoint: str, kind: str) -> None:
    """Async code can await the job's requests even if a sync wrapper received the job."""
    wrappers = runnable(_work, _async_work)
    bad_effects: Functions = {
        "effect_in_result": lambda job: {"sent": put("k", "v")},
        "effect_and_value": lambda job: [put("k", "v"), 1],
    }
    functions = wrappers | NOT_RUN | bad_effects
    with blocking.open_client(endpoint) as client, _worker(endpoint, kind, functions):

        def run(name: str, payload: str = "") -> object:
            return client.submit(kind, name, payload, max_attempts=1).wait(timeout="60s")

        for name in [*wrappers, *(["task"] if kind == "asyncio" else [])]:
            assert run(name) == name
            with pytest.raises(JobFailed, match="it ran"):
                run(name, "raise")
        for name in NOT_RUN:
            with pytest.raises(JobFailed, match="has not run"):
                run(name)
        for name in bad_effects:
            with pytest.raises(JobFailed, match="effect"):
                run(name)


@pytest.mark.parametrize("name", REFUSED)
def test_a_callable_that_can_never_run_is_refused(endpoint: str, name: str) -> None:
    """The worker takes no job."""
    with (
        blocking.open_client(endpoint) as client,
        pytest.raises(Malformed, match=r"instead of yield|pass an instance"),
    ):
        client.work("refused", _jobs("refused", {"send": REFUSED[name]}))
