"""The blocking client under gunicorn and uWSGI, with TLS."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.harness.cleanup import kill_at_exit
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S

APPLICATION = "tests.tremula.client.programs.wsgi:application"
GUNICORN = f"gunicorn {APPLICATION} --bind fd://{{fd}} --timeout 0"
UWSGI = f"pyuwsgi --module {APPLICATION} --http-socket fd://{{fd}} --master --need-app -L"
REFUSED = "need a real thread"
HITS = 40


async def get(port: int, path: str) -> str:
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        response = b"".join([chunk async for chunk in stream]).decode()
    head, _, body = response.partition("\r\n\r\n")
    assert " 200 " in head, response
    return body


@asynccontextmanager
async def serving(command: str, cluster: RealCluster) -> AsyncIterator[int]:
    """Run an application server, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        program, *arguments = command.format(fd=listener.fileno()).split()
        port = listener.getsockname()[1]
        process = await trio.lowlevel.open_process(
            [Path(sys.executable).with_name(program), *arguments],
            env=cluster.cli_environment() | {"TREMULA_TIMEOUT": "90s", "HOME": str(cluster.folder)},
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    kill_at_exit(process.pid)
    try:
        with trio.fail_after(TIMEOUT_S):
            yield port
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize(
    ("command", "locking"),
    [
        pytest.param(f"{GUNICORN} -k gevent", REFUSED, id="gevent"),
        pytest.param(f"{GUNICORN} -k gevent --preload", REFUSED, id="gevent-preload"),
        pytest.param(f"{GUNICORN} -w 2 --threads 4 --preload", "locked", id="gthread-preload"),
        pytest.param(f"{UWSGI} --processes 3", "locked", id="uwsgi"),
        pytest.param(f"{UWSGI} --processes 2 --threads 4", "locked", id="uwsgi-threads"),
    ],
)
async def test_requests_work(tmp_path: Path, command: str, locking: str) -> None:
    """Each write applies once while another call waits. A lock works, or fails immediately."""
    async with (
        RealCluster(tmp_path, ["a"], tls=True) as cluster,
        cluster.client() as client,
        client.requests("question", "earliest") as questions,
        serving(command, cluster) as port,
        trio.open_nursery() as asking,
    ):
        asking.start_soon(get, port, "/ask/question")
        question = await anext(questions)
        async with trio.open_nursery() as nursery:
            for _ in range(HITS):
                nursery.start_soon(get, port, "/hit/hits")
        assert (await client.get("hits")).version == HITS
        assert locking in await get(port, "/lock/name")
        assert await client.respond(question, "answer")
