"""The lifetime of blocking and asyncio clients: after a fork, without `with`, and when dropped."""

import asyncio
import gc
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from cluster.cli.dev.nodes import FIRST_PORT
from cluster.core.config.models import ListenSection
from tests.harness.waiting import TIMEOUT_S
from tremula.client import asyncio as in_asyncio
from tremula.client import open_trio_client
from tremula.client.blocking import open_client
from tremula.client.connection import forks
from tremula.client.connection.connector import LOCAL_ENDPOINTS, parse_endpoints
from tremula.errors import Closed

FORK_WITH_THREADS = "ignore:This process:DeprecationWarning"
FORKING = """
import os, sys
from tremula import open_client
from tremula.client.connection.connector import LOCAL_ENDPOINTS, parse_endpoints
from cluster.core.config.models import ListenSection
from tremula import Closed

client = open_client(sys.argv[1])
group = client.group("forked")
group.create("f", start="earliest")
client.publish("f", b"1")
consumer = iter(group.consume())
next(consumer)

child = os.fork()
if child:
    assert os.waitpid(child, 0)[1] == 0
    client.put("parent", b"")
    next(client.subscribe("f", "earliest"))
else:
    client.put("child", b"")
    assert group.describe()["pattern"] == "f"
    try:
        next(consumer)
    except Closed as error:
        print(error)
"""


@pytest.mark.slow
def test_a_client_works_in_a_forked_process(endpoint: str, tmp_path: Path) -> None:
    """The child reconnects. A consumer inherited from the parent raises `Closed` in the child."""
    program = tmp_path / "forking.py"
    program.write_text(FORKING)
    run = subprocess.run(
        [sys.executable, "-W", FORK_WITH_THREADS, program, endpoint],
        capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip
    assert (run.returncode, run.stderr) == (0, "")
    assert "this process was forked" in run.stdout
    with open_client(endpoint) as client:
        assert client.get("parent")
        assert client.get("child")
        assert client.group("forked").describe()["completed"] == 0


def test_a_client_lives_until_it_is_closed(endpoint: str) -> None:
    """It needs no `with` block, and closing it twice is harmless."""
    client = open_client([endpoint])
    assert client.put("k", "v") > 0
    client.close()
    client.close()
    with pytest.raises(Closed):
        client.get("k")


def test_a_dropped_client_warns(endpoint: str) -> None:
    """It warns like an unclosed file. A group handle keeps its client alive."""
    held = [open_client(endpoint).group("g")]
    gc.collect()
    held[0].create("t")
    with pytest.warns(ResourceWarning, match="dropped and not closed"):
        held.clear()


def test_asyncio_has_long_lived_clients_too(endpoint: str) -> None:
    """Opened in one place and closed in another."""

    async def main() -> None:
        client = in_asyncio.open_asyncio_client(endpoint)
        assert await client.put("a", "v") > 0
        await client.aclose()
        with pytest.raises(Closed):
            await client.get("a")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ("", "at least one"),
        ([], "at least one"),
        ("localhost", "expected host:port"),
        ([("a", 0)], "port"),
    ],
)
def test_an_invalid_endpoint_is_rejected_at_once(wrong: object, message: str) -> None:
    """The error is raised before any connection is opened."""
    with pytest.raises(ValueError, match=message):
        open_client(wrong)  # type: ignore[arg-type]


def test_a_failed_client_reports_the_cause(endpoint: str) -> None:
    """The caller gets one error with the cause, not nested exception groups."""
    client = open_client(endpoint, tls="no context")  # type: ignore[arg-type]
    for _ in range(3):
        with pytest.raises(Closed, match="AttributeError"):
            client.get("k")
    client.close()


async def test_errors_leave_a_trio_client_unwrapped(endpoint: str) -> None:
    """Errors from the block, including Ctrl-C, and from the client itself are not wrapped."""
    with pytest.raises(KeyboardInterrupt):
        async with open_trio_client(endpoint):
            raise KeyboardInterrupt
    with pytest.raises(AttributeError):
        async with open_trio_client(endpoint, tls="no context"):  # type: ignore[arg-type]
            await trio.sleep_forever()


async def test_a_trio_client_does_not_write_into_its_parents_connection(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a fork it has no loop to reconnect with, so it raises `Closed`."""
    async with open_trio_client(endpoint) as client:
        await client.get("k")
        with monkeypatch.context() as patch:
            patch.setattr(forks, "_forks", [forks.depth() + 1])
            with pytest.raises(Closed, match="forked"):
                await client.get("k")
        await client.get("k")


def test_without_endpoints_a_client_looks_on_this_machine() -> None:
    """The defaults are the preferred ports of `cluster dev`; the first is also a node's default."""
    ports = [FIRST_PORT + 10 * number for number in range(3)]
    assert parse_endpoints(LOCAL_ENDPOINTS) == [("127.0.0.1", port) for port in ports]
    assert ListenSection().client == parse_endpoints(LOCAL_ENDPOINTS)[0]
