"""A pytest plugin that forks `cluster` from servers which have already imported its code.

Imports take most of the processor time of a command, or of a node that lives for a few seconds. A
fork is still a process in its own session, which runs `cluster` from its entry point to its exit.
Benchmarks and proofs do not load this plugin, and `--no-fork` turns it off.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from tests.harness.cleanup import kill_at_exit
from tests.harness.fork_server import client
from tests.harness.fork_server.client import ForkedProcess
from tests.harness.paths import ROOT

if TYPE_CHECKING:
    import pytest

CLUSTER: Final = (sys.executable, "-m", "cluster.cli")
NODE_SERVERS: Final = 3
"""The nodes a, b and c must hash strings differently, so that their digests reveal a dependence."""
READ_AT_START: Final = ("PYTHON", "LD_", "LANG", "LC_", "TZ")
"""The prefixes of variables that come too late for a forked interpreter."""

Process = subprocess.Popen[bytes] | ForkedProcess

_environment: dict[str, str] = {}  # of the servers; empty if forking is off
_lock = threading.Lock()
_servers = ExitStack()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-fork", action="store_true", help="start each process from scratch")


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("no_fork"):
        _environment.update(os.environ, PYTHONPATH=str(ROOT))


def pytest_unconfigure() -> None:
    _servers.close()


def start_process(
    program: Sequence[str],
    arguments: Sequence[str],
    *,
    environment: Mapping[str, str],
    stdout: int,
    stderr: int,
    cwd: Path = Path(),
    node: str | None = None,
) -> Process:
    """Start a program in its own session, as a fork if it is `CLUSTER`. It ends with this process.

    `node` is the name of the node that it runs, if any. The first fork waits for the imports.
    """
    if tuple(program) == CLUSTER and _can_fork(environment):
        with open(os.devnull) as stdin:
            streams = stdin.fileno(), stdout, stderr
            process = ForkedProcess(_find_server(node), arguments, streams, environment, str(cwd))
    else:
        process = subprocess.Popen(
            [*program, *arguments],
            stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr,
            cwd=cwd, env=environment, start_new_session=True,
        )  # fmt: skip
    with _lock:
        kill_at_exit(process.pid)
    return process


def cluster_command(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Return a command line with the output and exit code of `CLUSTER`, but not with its pid."""
    if not _can_fork(environment):
        return CLUSTER
    return sys.executable, "-I", "-S", client.__file__, _find_server(node=None)


def _can_fork(environment: Mapping[str, str]) -> bool:
    different = environment.items() ^ _environment.items()
    return bool(_environment) and not any(name.startswith(READ_AT_START) for name, _ in different)


def _find_server(node: str | None) -> str:
    with _lock:
        if node is None:
            return _start_server("commands")
        return _start_server("nodes", sum(node.encode()) % NODE_SERVERS)


@cache
def _start_server(kind: str, number: int = 0) -> str:
    """Return the path of the server's socket. $TMPDIR could make that path too long."""
    folder = _servers.enter_context(TemporaryDirectory(prefix="tremula-fork-", dir="/tmp"))
    path = f"{folder}/{kind}-{number}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, "-m", "tests.harness.fork_server", str(listener.fileno()), kind],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()], cwd=ROOT, env=_environment, start_new_session=True,
        )  # fmt: skip
    kill_at_exit(server.pid)
    _servers.callback(server.wait)
    _servers.callback(server.kill)
    return path
