"""Tests for how a node starts child processes."""

import io
import os
import resource
from collections.abc import Iterator
from subprocess import PIPE

import pytest
import trio

from cluster.core.net import descriptors
from cluster.core.node.children import ProcessSpawner
from cluster.core.system.logs import NodeLog
from tests.harness.waiting import TIMEOUT_S, until


@pytest.fixture
def limit() -> Iterator[int]:
    """Lower the limit on open files for the duration of the test."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    already_open = len(os.listdir("/proc/self/fd"))  # earlier tests may have left many
    resource.setrlimit(resource.RLIMIT_NOFILE, (already_open + 128, hard))
    yield 100
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def _children(files_max: int | None) -> tuple[ProcessSpawner, io.StringIO]:
    output = io.StringIO()
    log = NodeLog(output, node="a", level="info", format="text", wall_ms=lambda: 0)
    return ProcessSpawner(trio.lowlevel.open_process, files_max, log), output


async def _output(children: ProcessSpawner, *command: str) -> str:
    process = await children.spawn(list(command), stdout=PIPE, env={"PATH": os.defpath, "A": "b"})
    assert process.stdout is not None
    async with process.stdout:
        text = b"".join([chunk async for chunk in process.stdout]).decode()
    assert await process.wait() == 0
    return text


async def test_a_child_gets_the_original_file_limit(limit: int) -> None:
    """Only the soft limit is set. The hard limit and the environment are unchanged."""
    children, _ = _children(limit)
    limits = await _output(children, "sh", "-c", "ulimit -S -n; ulimit -H -n")
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert limits.split() == [str(limit), str(hard)]
    names = {line.partition("=")[0] for line in (await _output(children, "env")).splitlines()}
    assert names - {"_"} == {"PATH", "A"}


async def test_a_missing_program_raises_file_not_found(limit: int) -> None:
    """The caller gets the same exception as it would without a limit."""
    children, _ = _children(limit)
    with pytest.raises(FileNotFoundError):
        await children.spawn(["/nowhere/program"])


async def test_spawning_waits_while_file_descriptors_are_scarce(limit: int) -> None:
    """The last file descriptors are reserved for the databases, so the spawn waits and logs
    that."""
    children, output = _children(limit)
    files = []
    while not descriptors.are_scarce(descriptors.RESERVED_FROM_OTHERS):
        files.append(os.open(os.devnull, os.O_RDONLY))
    assert len(files) > 0
    printed: list[str] = []

    async def start() -> None:
        printed.append(await _output(children, "echo", "done"))

    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start)
            await until(lambda: "has to wait" in output.getvalue())
            assert printed == []
            for file in files:
                os.close(file)
    assert printed == ["done\n"]
