"""A pytest plugin that forks nodes from processes which have already imported their code.

Imports take most of the processor time of a node that lives for a few seconds. A forked node is
still a process in its own session, which runs `cluster node start` from its entry point to its
exit. Benchmarks and proofs do not load this plugin, and `--no-fork` turns it off.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.waiting import until

if TYPE_CHECKING:
    import pytest  # a node must not have it loaded

SERVERS: Final = 3
"""The nodes a, b and c must hash strings differently, so that their digests reveal a dependence."""
READ_AT_START: Final = ("PYTHON", "LD_", "LANG", "LC_", "TZ")
"""The prefixes of variables that come too late for a forked interpreter."""
REQUEST_BYTES_MAX: Final = 1 << 20

_environment: dict[str, str] = {}  # of the servers; empty if forking is off
_lock = threading.Lock()
_servers: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-fork", action="store_true", help="start a new interpreter for each node")


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("no_fork"):
        _environment.update(os.environ, PYTHONPATH=str(ROOT))


def pytest_unconfigure() -> None:
    for server, connection in _servers.values():
        connection.close()
        server.kill()
        server.wait()


def can_fork(environment: Mapping[str, str]) -> bool:
    """Return whether a node with these variables can be forked."""
    different = environment.items() ^ _environment.items()
    return bool(_environment) and not any(name.startswith(READ_AT_START) for name, _ in different)


class ForkedNode:
    """A node's process, with the methods of `trio.Process` that tests use."""

    def __init__(
        self, name: str, config: Path, log: Path, environment: Mapping[str, str], cwd: Path = Path()
    ) -> None:
        self.returncode: int | None = None
        self._status, writer = os.pipe()  # carries the pid, and then the exit code
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        request = json.dumps([str(config), dict(environment), str(cwd.absolute()), files_max])
        with _lock, log.open("ab") as output:
            socket.send_fds(_connect(name), [request.encode()], [writer, output.fileno()])
        os.close(writer)
        self.pid = self._read_number()

    def poll(self) -> int | None:
        if self.returncode is None:
            status = select.poll()
            status.register(self._status, select.POLLIN)
            if status.poll(0):
                self.returncode = self._read_number()
                os.close(self._status)
        return self.returncode

    async def wait(self) -> int:
        await until(lambda: self.poll() is not None, timeout_s=float("inf"))
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _read_number(self) -> int:
        data = os.read(self._status, 4)
        assert data, "the process that forks nodes has failed; --no-fork shows why"
        return int.from_bytes(data, signed=True)


def _connect(name: str) -> socket.socket:
    number = sum(name.encode()) % SERVERS
    if number not in _servers:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            server = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno())],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()], cwd=ROOT, env=_environment, start_new_session=True,
            )  # fmt: skip
        kill_at_exit(server.pid)
        _servers[number] = server, ours
    return _servers[number][1]


def _serve() -> tuple[Any, int, int]:
    """Fork for each request, and return it in the child. Exit when the tests have ended."""
    gc.disable()  # as the command line does for its imports
    for module in ("app", "nodes.commands", "daemon"):
        import_module(f"cluster.cli.{module}")
    import_module("tremula.requests.features").load_plugins("node_plugin")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the children
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        while True:
            request, descriptors, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 2)
            if not request:
                sys.exit()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return json.loads(request), *descriptors
            for descriptor in descriptors:
                os.close(descriptor)


def _run_node(request: Any, status: int, log: int) -> None:
    """Run the node in a child, because only a parent can learn its exit code."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with suppress(BrokenPipeError):
            os.write(status, code.to_bytes(4, signed=True))
        os._exit(0)
    config, environment, folder, files_max = request
    os.setsid()
    resource.setrlimit(resource.RLIMIT_NOFILE, files_max)
    os.write(status, os.getpid().to_bytes(4))
    os.close(status)
    os.dup2(log, sys.stdout.fileno())
    os.dup2(log, sys.stderr.fileno())
    os.close(log)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = ["node", "start", "--config", config]
    sys.orig_argv[1:] = ["-m", "cluster.cli", *sys.argv[1:]]  # with which it starts again
    import_module("cluster.cli").main()


if __name__ == "__main__":
    _run_node(*_serve())
