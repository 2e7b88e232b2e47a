"""The object behind the `local_cluster` fixture: one real node with an empty state."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection, HTTPException
from importlib.machinery import PathFinder
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any, Final, Self

from tremula.client.api.jobs.work.starters import starters_of
from tremula.client.blocking import BlockingClient, open_client
from tremula.client.connection.drivers.engine import now
from tremula.errors import Closed
from tremula.runtime.api.marks import MARK
from tremula.runtime.loading.references import OWN_PACKAGES
from tremula.shadowing import require_full_distribution
from tremula.testing.functions import as_runnable, is_django_task
from tremula.testing.redirection import HOST, redirect_clients

START_TIMEOUT_S: Final = 120.0  # a busy CI machine may start many nodes concurrently
STOP_TIMEOUT_S: Final = 15.0
_POLL_S: Final = 0.02


@dataclass
class _Worker:
    """The only worker of a queue. A second one would postpone the jobs that it does not know."""

    functions: dict[str, Any] = field(default_factory=dict)  # by job name
    run_task: Callable[..., Any] | None = None  # for a queue of Django tasks
    concurrency: int = 0
    running: ExitStack = field(default_factory=ExitStack)


class LocalCluster:
    """A node in a child process, which every client in this process connects to.

    Use it in a `with` block, at whose end the node stops and its data is deleted.
    """

    def __init__(self, *, hooks: Sequence[ModuleType | str] = (), config: str = "") -> None:
        """Start the node, and wait until it is ready.

        - `hooks`: modules, or their names, whose handlers, jobs and workflows the node runs.
        - `config`: the text of its configuration file, without its name, data and addresses.
        """
        require_full_distribution("LocalCluster")
        if isinstance(hooks, ModuleType | str):
            raise TypeError("hooks: expected a list of modules or their names")
        self._workers: dict[str, _Worker] = {}  # by queue
        self._worker_errors: list[Exception] = []
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="tremula-")))
            ports = {name: _reserve_port(stack) for name in ("client", "peer", "http")}
            self.endpoint: str = f"{HOST}:{ports['client']}"
            """The node's client address, which is also in `TREMULA_ENDPOINTS`."""
            stack.enter_context(redirect_clients(ports["client"]))
            self._process = self._start_node(ports, hooks, config)
            stack.callback(self._stop_node)
            self._wait_until(partial(_is_ready, ports["http"]), "the node")
            self.client: BlockingClient = stack.enter_context(open_client())
            """A blocking client for the test."""
            self._wait_until(self._has_registered_handlers, "a handler")
            stack.callback(self._stop_workers)
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()
        if self._worker_errors:
            raise self._worker_errors.pop()

    def log(self) -> str:
        """Return what the node and its handlers have logged."""
        return (self._folder / "node.log").read_text(errors="replace")

    def start_worker(self, *functions: Any, queue: str | None = None, concurrency: int = 1) -> None:
        """Run jobs, workflows or Django tasks in threads of this process, until the cluster stops.

        `queue` overrides each function's own. A Django task stands for all tasks of its queue.
        A further call for a queue restarts its worker with the functions and concurrency of both.
        """
        if not functions:
            raise TypeError("expected the functions to run, as in start_worker(send_receipt)")
        queues: dict[str, _Worker] = {}
        groups: set[str] = set()  # of the events that start workflows
        for function in functions:
            runnable = as_runnable(function, queue)
            worker = queues[runnable.queue] = self._workers.setdefault(runnable.queue, _Worker())
            if is_django_task(function):
                worker.run_task = runnable.function
            else:
                worker.functions[runnable.name] = function
            for starter in starters_of([function]):
                groups.add(f"{runnable.queue}.{getattr(starter, MARK).name}")
        for name, worker in queues.items():
            worker.concurrency += concurrency
            self._restart(name, worker)
        self._wait_until(
            lambda: groups <= {group["name"] for group in self.client.groups()}, "the worker"
        )

    def _stop_workers(self) -> None:
        while self._workers:
            _, worker = self._workers.popitem()
            worker.running.close()

    def _restart(self, queue: str, worker: _Worker) -> None:
        worker.running.close()
        for work in filter(None, [list(worker.functions.values()), worker.run_task]):
            client = open_client()
            arguments = (client, queue, work, worker.concurrency)
            thread = threading.Thread(target=self._work, args=arguments, daemon=True)
            thread.start()
            worker.running.callback(thread.join)
            worker.running.callback(client.close)

    def _work(self, client: BlockingClient, queue: str, functions: Any, concurrency: int) -> None:
        try:
            with suppress(Closed):
                client.work(queue, functions, concurrency=concurrency, callbacks=False)
        except Exception as error:
            self._worker_errors.append(error)

    def _start_node(
        self, ports: dict[str, int], hooks: Sequence[ModuleType | str], config: str
    ) -> subprocess.Popen[bytes]:
        file = self._folder / "node.toml"
        file.write_text(config)
        settings = {f"LISTEN__{name.upper()}": f"{HOST}:{port}" for name, port in ports.items()}
        settings |= {"NODE__NAME": "test", "NODE__DATA_DIR": str(self._folder / "data")}
        if hooks:
            names = [each if isinstance(each, str) else each.__name__ for each in hooks]
            settings["HOOKS__MODULES"] = json.dumps(names)
        # Inherited settings could make it join a real cluster.
        variables = {
            name: value for name, value in os.environ.items() if not name.startswith("TREMULA__")
        }
        variables |= {f"TREMULA__{name}": value for name, value in settings.items()}
        variables["PYTHONPATH"] = os.pathsep.join(self._import_path())
        command = [sys.executable, "-P", "-m", "cluster.cli", "node", "start", "--until-eof"]
        with (self._folder / "node.log").open("wb") as log:
            return subprocess.Popen(
                [*command, "--config", file],
                stdin=subprocess.PIPE,  # closes even if the tests are killed
                stdout=log,
                stderr=subprocess.STDOUT,
                env=variables,
            )

    def _import_path(self) -> list[str]:
        """Return the test's path. The project's own `hooks.py` or `cluster/` must not hide ours."""
        ours = str(Path(__file__).parents[2])
        path = [os.path.abspath(folder) for folder in sys.path]
        theirs = [folder for folder in path if folder != ours]
        for package in OWN_PACKAGES:
            spec = PathFinder.find_spec(package, theirs)
            if spec is not None:
                source = Path(next(iter(spec.submodule_search_locations or [str(spec.origin)])))
                (self._folder / source.name).symlink_to(source)  # a node finds it next to its file
                path = [ours, *theirs]
        return path

    def _stop_node(self) -> None:
        with self._process as process:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()

    def _has_registered_handlers(self) -> bool:
        """A handler misses the events that precede its registration."""
        handlers = [each for each in self.client.hooks.list() if each["enabled"]]
        problems = self.client.hooks.settings()["load_problems"]
        problems += [each["problem"] for each in handlers if each["problem"]]
        if problems:
            raise RuntimeError(f"the node could not load its handlers: {problems}")
        return all(each["registered"] for each in handlers)

    def _wait_until(self, is_ready: Callable[[], bool], what: str) -> None:
        deadline = now() + START_TIMEOUT_S
        while not is_ready():
            if self._worker_errors:
                raise self._worker_errors.pop()
            if self._process.poll() is not None:
                raise RuntimeError(f"the node has exited:\n{self.log()}")
            if now() > deadline:
                raise TimeoutError(f"{what} was not ready in {START_TIMEOUT_S:g} s:\n{self.log()}")
            time.sleep(_POLL_S)


def _reserve_port(stack: ExitStack) -> int:
    """Keep a port bound, so that no parallel test gets it. The node can still listen on it."""
    reservation = stack.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
    reservation.bind((HOST, 0))
    return int(reservation.getsockname()[1])


def _is_ready(http_port: int) -> bool:
    with closing(HTTPConnection(HOST, http_port, timeout=1)) as connection:
        try:
            connection.request("GET", "/readyz")
            with connection.getresponse() as response:
                return response.status == 200
        except (OSError, HTTPException):
            return False
