"""Run workflow functions in a worker, and wait for their runs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

import tremula
from tests.harness.waiting import until
from tremula import (
    JobFailed,
    TrioClient,
)
from tremula.workflows.targets import address_of

LONG = "60s"


def connect(endpoint: str, token: str | None) -> Any:
    return tremula.open_trio_client(endpoint, options=tremula.ClientOptions(token=token))


@asynccontextmanager
async def working(
    endpoint: str, *functions: Any, token: str | None = None
) -> AsyncIterator[TrioClient]:
    """Run a worker for functions of one queue, and yield its client."""
    queue, _ = address_of(functions[0])
    async with connect(endpoint, token) as client, trio.open_nursery() as tasks:
        tasks.start_soon(partial(client.work, queue, functions, concurrency=8))
        yield client
        tasks.cancel_scope.cancel()


async def suspended(handle: Any) -> None:
    async def is_waiting() -> bool:
        return bool((await handle.timeline())["is_waiting"])

    await until(is_waiting)


async def fails(handle: Any, match: str) -> None:
    with pytest.raises(JobFailed, match=match):
        await handle.wait(timeout=LONG)


def run_on_asyncio(endpoint: str, function: Any, scenario: Any = None) -> Any:
    """Run a workflow in an asyncio worker, and return `scenario(handle)` or else its result."""

    async def main() -> Any:
        async with tremula.open_asyncio_client(endpoint) as client:
            worker = asyncio.create_task(client.work(address_of(function)[0], [function]))
            try:
                handle = await client.start_workflow(function)
                return await (scenario(handle) if scenario else handle.wait(timeout=LONG))
            finally:
                worker.cancel()

    return asyncio.run(main())


async def states(handle: Any) -> dict[str, str]:
    """Return the state of each entry of a run."""
    entries = (await handle.timeline())["entries"]
    return {e["name"]: "interrupted" if e["is_interrupted"] else e["state"] for e in entries}
