"""With `background_after`, a program that runs hooks starts whatever the cluster does."""

import asyncio
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tests.harness.worker_processes import WorkerProcess
from tremula import (
    Client,
    ClientOptions,
    HookContext,
    Malformed,
    hook,
    open_asyncio_client,
    open_client,
    open_trio_client,
)

LONG = "90s"
BRIEFLY: Any = {"background_after": "20ms", "grace": "1h"}
WEB = """
import os

def application(environ, respond):
    respond("200 OK", [])
    return [str(os.getpid()).encode()]
"""


@hook("background.in", start="earliest")
def counts(context: HookContext) -> None:
    context.store.increment("counted")


def start_blocking(address: str) -> None:
    with open_client(address) as client, client.hook_worker(counts, **BRIEFLY):
        pass


async def start_async(open_any: Any, address: str) -> None:
    async with open_any(address) as client, client.hook_worker(counts, **BRIEFLY):
        pass


STARTS: dict[str, Callable[[str], None]] = {
    "blocking": start_blocking,
    "asyncio": lambda address: asyncio.run(start_async(open_asyncio_client, address)),
    "trio": lambda address: trio.run(start_async, open_trio_client, address),
}


@pytest.mark.parametrize("kind", STARTS)
@pytest.mark.parametrize("port", ["closed", "silent"])
def test_a_block_begins_and_ends_without_a_cluster(kind: str, port: str, caplog: Any) -> None:
    """Its end does not wait for the grace period."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if port == "silent":
            listener.listen()
        STARTS[kind](f"127.0.0.1:{listener.getsockname()[1]}")
    assert "keep connecting in the background" in caplog.text
    until_sync(lambda: all(each.name != "tremula-hooks" for each in threading.enumerate()))


def test_a_refused_hook_is_logged_and_the_others_run(client: Client, caplog: Any) -> None:
    """They are ready when the block begins. A mistake that needs no cluster still raises."""
    local = hook("background.in", name="local", scope="node")(lambda context: None)
    with client.hook_worker(counts, local, background_after="1h", callbacks=False):
        client.call(counts, timeout=LONG)
    (error,) = [each.message for each in caplog.records if each.levelname == "ERROR"]
    assert 'does not run the hook "local"' in error
    with pytest.raises(Malformed), client.hook_worker(re, background_after="0s"):
        pass


@pytest.mark.slow
def test_the_hooks_start_once_their_token_is_valid(tmp_path: Path, caplog: Any) -> None:
    """The refusal is logged."""
    file = tmp_path / "token"
    file.write_text("wrong")
    with running_node(tmp_path) as address:
        with open_client(address) as anonymous:
            token = anonymous.tokens.create("admin", ["admin"])["token"]
        with (
            open_client(address, options=ClientOptions(token=token)) as admin,
            open_client(address, options=ClientOptions(token_file=file)) as client,
            client.hook_worker(counts, background_after="0s"),
        ):
            admin.publish("background.in", b"")
            until_sync(lambda: 'does not run the hook "counts"' in caplog.text)
            file.write_text(token)
            until_sync(lambda: admin.get("counted"))


@pytest.mark.slow
async def test_gunicorn_recycles_its_workers_during_an_outage(tmp_path: Path) -> None:
    """The files are the guide's. The last web worker runs the hook when the node is back."""
    guide = (ROOT / "docs/guides/hook-workers.md").read_text()
    for name, code in re.findall(r"`([\w.]+\.py)`:\n\n```python\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(code)
    (tmp_path / "web.py").write_text(WEB)
    (port,) = free_port_numbers(1)
    command = ["-m", "gunicorn", "web", f"--bind=127.0.0.1:{port}", "--max-requests=2", "-t0"]

    def serving_pid() -> bytes | None:
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}", timeout=TIMEOUT_S) as response:
            return response.read()

    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        address = str(cluster.endpoint("a"))
        with WorkerProcess(address, tmp_path, *command, HOME=str(tmp_path)) as server:
            await until(client.groups)  # the hook has its position
            await cluster.stop("a")
            first = serving_pid()
            await until(lambda: serving_pid() not in (None, first))
            await cluster.start("a")
            await client.publish("orders.created", {"id": 7, "cents": 1250})
            await until(lambda: client.get("billing/invoices/7"))
            assert server.stop() == 0
            assert "Traceback" not in server.log
