"""How a node starts processes."""

from __future__ import annotations

import io
import os
import resource
from collections.abc import Iterator
from subprocess import PIPE

import pytest
import trio

from cluster.logs import NodeLog
from cluster.net import descriptors
from cluster.node.children import Children
from tests.waiting import TIMEOUT_S, until


@pytest.fixture
def limit() -> Iterator[int]:
    """The process may open few files, after it was allowed more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, hard))
    yield 100
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def _children(files_max: int | None) -> tuple[Children, io.StringIO]:
    told = io.StringIO()
    log = NodeLog(told, node="a", level="info", format="text", wall_ms=lambda: 0)
    return Children(trio.lowlevel.open_process, files_max, log), told


async def _output(children: Children, *command: str) -> str:
    process = await children.spawn(list(command), stdout=PIPE, env={"PATH": os.defpath, "A": "b"})
    assert process.stdout is not None
    async with process.stdout:
        text = b"".join([chunk async for chunk in process.stdout]).decode()
    assert await process.wait() == 0
    return text


async def test_a_process_gets_the_limit_that_the_node_was_started_with(limit: int) -> None:
    """The soft one; the hard one stays, and nothing is added to its environment."""
    children, _ = _children(limit)
    limits = await _output(children, "sh", "-c", "ulimit -S -n; ulimit -H -n")
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert limits.split() == [str(limit), str(hard)]
    names = {line.partition("=")[0] for line in (await _output(children, "env")).splitlines()}
    assert names - {"_"} == {"PATH", "A"}


async def test_a_program_that_is_not_there_is_the_systems_own_error(limit: int) -> None:
    """Whoever starts it is told in the same way as without a limit."""
    children, _ = _children(limit)
    with pytest.raises(FileNotFoundError):
        await children.spawn(["/nowhere/program"])


async def test_a_process_waits_while_files_are_scarce(limit: int) -> None:
    """The last ones are for the databases: it starts when others were closed, and the log says
    that it waits."""
    children, told = _children(limit)
    files = []
    while not descriptors.are_scarce(descriptors.KEPT_FROM_OTHERS):
        files.append(os.open(os.devnull, os.O_RDONLY))
    assert len(files) > 0
    printed: list[str] = []

    async def start() -> None:
        printed.append(await _output(children, "echo", "done"))

    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start)
            await until(lambda: "has to wait" in told.getvalue())
            assert printed == []
            for file in files:
                os.close(file)
    assert printed == ["done\n"]
