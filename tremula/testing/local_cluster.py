"""The object behind the `local_cluster` fixture: one real node with an empty state.

The constructor starts the node as a child process, in a temporary folder and on reserved ports. It
then redirects all clients of this process there. The user's code can run in three places:

- Modules in `hooks=` run in the node. If the node comes from a separate installation, such as pipx,
  it may lack their dependencies, so a `tremula-worker` child process runs them instead.
- Jobs, workflows and Django tasks that are passed to `start_worker` run in threads of the test's
  process, with one `_Worker` for each queue.
- Hooks that are passed to `start_worker` run in that process too, in one `client.hook_worker`.
"""

import json
import os
import socket
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection, HTTPException
from importlib.machinery import PathFinder
from itertools import filterfalse
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any, ClassVar, Final, Self

from tremula.client.api.jobs.options import ONE_BY_DEFAULT, DefaultConcurrency
from tremula.client.api.jobs.work.starters import starters_of
from tremula.client.blocking import BlockingClient, open_client
from tremula.client.connection.drivers.engine import now
from tremula.errors import Closed
from tremula.jobs.definition import JobDispatcher, is_job
from tremula.runtime.interpreter.modules import OWN_PACKAGES
from tremula.runtime.loading.declarations import is_marked
from tremula.runtime.project import to_variables
from tremula.testing.functions import as_runnable, is_django_task
from tremula.testing.node_program import node_environment, separate_program
from tremula.testing.orm_connections import closing_job_connections
from tremula.testing.redirection import HOST, redirect_clients, with_variable
from tremula.testing.runnable import Runnable

START_TIMEOUT_S: Final = 120.0  # a busy CI machine may start many nodes concurrently
STOP_TIMEOUT_S: Final = 15.0
_POLL_S: Final = 0.02


@dataclass
class _Worker:
    """The only worker of a queue. A second one would postpone the jobs that it does not know."""

    functions: dict[str, Any] = field(default_factory=dict)  # by job name
    run_task: JobDispatcher | None = None  # for a queue of Django tasks
    concurrency: int = DefaultConcurrency(0)
    running: ExitStack = field(default_factory=ExitStack)


class LocalCluster:
    """A node in a child process, which every client in this process connects to.

    Use it in a `with` block, at whose end the node stops and its data is deleted.
    """

    _current: ClassVar[LocalCluster | None] = None  # eager Django tasks write to it

    def __init__(self, *, hooks: Sequence[ModuleType | str] = (), config: str = "") -> None:
        """Start the node, and wait until it is ready.

        - `hooks`: modules, or their names, whose handlers, jobs and workflows the node runs.
          If the node was installed separately, a `tremula-worker` runs them in this environment.
        - `config`: the text of its configuration file, without its name, data and addresses.
        """
        program = separate_program()
        if isinstance(hooks, ModuleType | str):
            raise TypeError("hooks: expected a list of modules or their names")
        self._workers: dict[str, _Worker] = {}  # by queue
        self._hooks: list[Any] = []  # of `start_worker`
        self._hook_worker = ExitStack()
        self._worker_errors: list[Exception] = []
        self._processes: dict[str, subprocess.Popen[bytes]] = {}  # by what errors call them
        self._orm_connections = ExitStack()
        modules = [each if isinstance(each, str) else each.__name__ for each in hooks]
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="tremula-")))
            ports = _reserve_ports(stack, "client", "peer", "http")
            self.endpoint: str = f"{HOST}:{ports['client']}"
            """The node's client address, which is also in `TREMULA_ENDPOINTS`."""
            stack.enter_context(redirect_clients(ports["client"]))
            stack.callback(self._stop_processes)
            self._start_node(program, ports, [] if program else modules, config)
            self._wait_until(partial(_is_ready, ports["http"]), "the node")
            declared = _declarations(config)
            for variable, value in declared.items():  # jobs run in the test's own process
                stack.enter_context(with_variable(variable, value))
            self.client: BlockingClient = stack.enter_context(open_client())
            """A blocking client for the test."""
            if program and modules:
                ports |= _reserve_ports(stack, "health")
                self._start_hook_worker(modules, declared, ports["health"])
            self._wait_until(self._has_registered_handlers, "a handler")
            LocalCluster._current = self
            stack.callback(setattr, LocalCluster, "_current", None)  # after the workers' last task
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

    def start_worker(
        self, *functions: Any, queue: str | None = None, concurrency: int = ONE_BY_DEFAULT
    ) -> None:
        """Run hooks, jobs, workflows or Django tasks in this process, until the cluster stops.

        A group or a module stands for its hooks, to which the options do not apply.
        `queue` overrides each function's own. A Django task stands for all tasks of its queue.
        A further call for a queue restarts its worker with the functions and concurrency of both.
        """
        if not functions:
            raise TypeError("expected the functions to run, as in start_worker(send_receipt)")
        if not (self._workers or self._hooks):
            self._orm_connections.enter_context(closing_job_connections())
        if hooks := list(filter(_is_hook_source, functions)):
            self._add_hooks(hooks)
        queues: dict[str, _Worker] = {}
        groups: set[str] = set()  # of the events that start workflows
        for function in filterfalse(_is_hook_source, functions):
            runnable = as_runnable(function, queue)
            worker = queues[runnable.queue] = self._workers.setdefault(runnable.queue, _Worker())
            if is_django_task(function):
                worker.run_task = _with_policy(runnable, worker.run_task)
            else:
                worker.functions[runnable.name] = function
            for starter in starters_of([function]):
                groups.add(starter.group)
        for name, worker in queues.items():
            worker.concurrency = _add_concurrency(worker.concurrency, concurrency)
            self._restart(name, worker)
        self._wait_until(
            lambda: groups <= {group["name"] for group in self.client.groups()}, "the worker"
        )

    def _add_hooks(self, hooks: list[Any]) -> None:
        """Restart `client.hook_worker` with the earlier hooks and these.

        All hooks share one worker, so that it can refuse two with the same name.
        """
        self._hook_worker.close()
        client = self._hook_worker.enter_context(open_client())
        self._hook_worker.enter_context(client.hook_worker(*self._hooks, *hooks, callbacks=False))
        self._hooks += hooks

    def _stop_workers(self) -> None:
        self._hook_worker.close()
        while self._workers:
            _, worker = self._workers.popitem()
            worker.running.close()
        self._orm_connections.close()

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
        self, program: str | None, ports: dict[str, int], modules: list[str], config: str
    ) -> None:
        file = self._folder / "node.toml"
        file.write_text(config)
        settings = {f"LISTEN__{name.upper()}": f"{HOST}:{port}" for name, port in ports.items()}
        settings |= {"NODE__NAME": "test", "NODE__DATA_DIR": str(self._folder / "data")}
        if modules:
            settings["HOOKS__MODULES"] = json.dumps(modules)
        variables = node_environment()
        variables |= {f"TREMULA__{name}": value for name, value in settings.items()}
        if program is None:
            variables["PYTHONPATH"] = os.pathsep.join(self._import_path())
        command = [program] if program else [sys.executable, "-P", "-m", "cluster.cli"]
        command += ["node", "start", "--until-eof", "--config", str(file)]
        self._spawn("the node", command, variables)

    def _start_hook_worker(
        self, modules: list[str], declared: dict[str, str], health_port: int
    ) -> None:
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        variables |= declared
        command = [sys.executable, "-P", "-m", "tremula.testing.worker_main", *modules]
        command += ["--health", f"{HOST}:{health_port}", "--drain", "1s"]
        self._spawn("the worker", command, variables)
        self._wait_until(partial(_is_ready, health_port), "the worker")

    def _spawn(self, name: str, command: list[str], variables: dict[str, str]) -> None:
        with (self._folder / "node.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,  # closes even if the tests are killed
                stdout=log,
                stderr=subprocess.STDOUT,
                env=variables,
            )

    def _import_path(self) -> list[str]:
        """Return the node's PYTHONPATH, which is the test's `sys.path`.

        A project may have its own `hooks.py` or `cluster/`, which would hide our package of that
        name. Our folder then comes first, and the project's module is linked beside the node's
        configuration file, where the node also looks for it.
        """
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

    def _stop_processes(self) -> None:
        for process in reversed(self._processes.values()):
            with process:
                process.terminate()
                try:
                    process.wait(STOP_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    process.kill()

    def _has_registered_handlers(self) -> bool:
        """Return whether all enabled handlers are registered. They miss any earlier events."""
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
            for name, process in self._processes.items():
                if process.poll() is not None:
                    raise RuntimeError(f"{name} has exited:\n{self.log()}")
            if now() > deadline:
                raise TimeoutError(f"{what} was not ready in {START_TIMEOUT_S:g} s:\n{self.log()}")
            time.sleep(_POLL_S)


def _is_hook_source(target: object) -> bool:
    return isinstance(target, ModuleType) or (is_marked(target) and not is_job(target))


def _with_policy(task: Runnable, earlier: JobDispatcher | None) -> JobDispatcher:
    """Register only the tasks that the test has named, so that no other schedule fires."""
    policies = earlier.policies if earlier else {}
    async_names = earlier.async_names if earlier else frozenset()
    if task.is_async_task:
        async_names |= {task.name}
    return JobDispatcher(task.function, {**policies, task.name: task.policy}, async_names)


def _add_concurrency(first: int, second: int) -> int:
    """Return the sum, which is the user's choice if either of them is."""
    are_defaults = isinstance(first, DefaultConcurrency) and isinstance(second, DefaultConcurrency)
    return DefaultConcurrency(first + second) if are_defaults else first + second


def _declarations(config: str) -> dict[str, str]:
    """Return the project's settings in a node's configuration, as environment variables."""
    try:
        table = tomllib.loads(config.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError:  # the node also reads TOML 1.1, and tomllib may not
        return {}
    return to_variables({**table, **table.get("hooks", {})})


def _reserve_ports(stack: ExitStack, *names: str) -> dict[str, int]:
    """Choose a port for each name, and keep it bound, so that no parallel test gets it.

    Linux lets the node listen on such a port. BSD and macOS do not, so it is released there.
    """
    reservations = {name: stack.enter_context(_bind(0)) for name in names}
    ports = {name: int(sock.getsockname()[1]) for name, sock in reservations.items()}
    for name, port in ports.items():
        try:
            _bind(port).close()
        except OSError:
            reservations[name].close()
    return ports


def _bind(port: int) -> socket.socket:
    sock = socket.socket()
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        sock.bind((HOST, port))
    except OSError:
        sock.close()
        raise
    return sock


def _is_ready(http_port: int) -> bool:
    with closing(HTTPConnection(HOST, http_port, timeout=1)) as connection:
        try:
            connection.request("GET", "/readyz")
            with connection.getresponse() as response:
                return response.status == 200
        except OSError, HTTPException:
            return False
