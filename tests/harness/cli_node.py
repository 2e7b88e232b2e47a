"""Run a real node in a thread of the test process, and run CLI commands against it."""

import json
import queue
import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio
import typer.main
from typer.core import TyperCommand, TyperGroup
from typer.testing import CliRunner

from cluster.cli.app import app
from cluster.cli.daemon import RealPorts
from cluster.cli.framework.lazy_commands import LazyCommand
from cluster.cli.framework.session import Cli
from cluster.core.config import NodeConfig, load
from cluster.core.node.node import Node
from cluster.core.system.logs import NodeLog
from tests.harness.ports import free_ports
from tests.harness.waiting import TIMEOUT_S, until

START_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandResult:
    """The output and exit code of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The one JSON value on standard output."""
        return json.loads(self.out)


def run(
    *arguments: str, environment: dict[str, str] | None = None, stdin: str = ""
) -> CommandResult:
    """Run a command in this process."""
    env = {"COLUMNS": "200", "NO_COLOR": "1", **(environment or {})}
    result = CliRunner().invoke(app, list(arguments), env=env, input=stdin)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return CommandResult(code=result.exit_code, out=result.stdout, err=result.stderr)


def run_at(endpoint: str, *arguments: str, stdin: str = "") -> CommandResult:
    """Run a command against the node at `endpoint`."""
    return run(*arguments, "--endpoints", endpoint, stdin=stdin)


def allow_slow_responses(monkeypatch: pytest.MonkeyPatch, endpoint: str) -> None:
    """Exempt a node's responses from a short --timeout. It still limits waits and other nodes."""
    open_client = Cli.client

    def client(cli: Cli, endpoints: Any = None, *, timeout_s: float | None = None) -> Any:
        if [f"{host}:{port}" for host, port in endpoints or cli.endpoints] == [endpoint]:
            timeout_s = TIMEOUT_S
        return open_client(cli, endpoints, timeout_s=timeout_s)

    monkeypatch.setattr(Cli, "client", client)


def all_commands() -> dict[str, TyperCommand]:
    """Return all commands by their full name, such as `cluster kv get`."""
    return dict(_commands(typer.main.get_group(app), "cluster"))


def _commands(group: TyperGroup, path: str) -> Iterator[tuple[str, TyperCommand]]:
    for name, listed in group.commands.items():
        command = listed.load() if isinstance(listed, LazyCommand) else listed
        if isinstance(command, TyperGroup):
            yield from _commands(command, f"{path} {name}")
        else:
            yield f"{path} {name}", command


@contextmanager
def running_node(
    directory: Path, extra: str = "", started: Callable[[Node], None] = lambda node: None
) -> Iterator[str]:
    """Run a single-node cluster and yield its client endpoint. Pass the node to `started`."""
    ports = free_ports()
    file = directory / "node.toml"
    file.write_text(
        '[node]\nname = "solo"\ndata_dir = "data"\n[listen]\n'
        + "".join(f'{name} = "127.0.0.1:{port}"\n' for name, port in ports._asdict().items())
        + extra
    )
    config = load(file, {})
    handles: queue.Queue[tuple[Any, trio.Event, Node] | BaseException] = queue.Queue()
    thread = threading.Thread(target=_serve, args=(config, handles))
    thread.start()
    handle = handles.get(timeout=START_S)
    if isinstance(handle, BaseException):
        thread.join()
        raise handle
    token, stop, node = handle
    try:
        started(node)
        yield f"127.0.0.1:{ports.client}"
    finally:
        token.run_sync_soon(stop.set)
        thread.join(START_S)
        assert not thread.is_alive()


def _serve(config: NodeConfig, handles: queue.Queue[Any]) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            ports = RealPorts(nursery)
            ports.random = random.Random(1)
            log = NodeLog(
                sys.stderr, node="solo", level="error", format="text", wall_ms=ports.wall_ms
            )
            node = Node(config, ports, log)
            stop = trio.Event()

            async def serve() -> None:
                await node.run(stop)
                nursery.cancel_scope.cancel()  # stop the remaining network tasks

            nursery.start_soon(serve)
            # After its startup event, only the test creates events.
            await until(lambda: node.readiness_problem() is None and _has_started(node))
            handles.put((trio.lowlevel.current_trio_token(), stop, node))

    try:
        trio.run(main)
    except BaseException as error:
        handles.put(error)
        raise


def _has_started(node: Node) -> bool:
    return any(
        event.topic == "hooks.system.node_started" for event in node.read_events(1, 100, 1 << 20)
    )
