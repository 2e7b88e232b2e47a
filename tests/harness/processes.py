"""Real clusters for tests: one server process per node, on loopback, with generated configuration.

    async with RealCluster(folder, tls=True) as cluster:
        await cluster.kill(await cluster.leader())

Every wait has a deadline, and a failure shows the end of the nodes' logs. Only processes started
here are signalled, each by its pid. Tests observe a node only through its ports, exit code and log.
"""

import os
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import trio

from cluster.cli.dev.nodes import is_ready
from cluster.core.security.certs import create_ca, issue
from tests.harness.forking import Process, cluster_command, start_process
from tests.harness.paths import ROOT
from tests.harness.ports import HOST, Ports, free_ports
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import TremulaError
from tremula.net.address import Address
from tremula.net.identity import HolderKind
from tremula.net.tls import client_context

NAMES: Final = ("a", "b", "c")
PROGRAM: Final = ("cluster.cli",)
CLIENT: Final = "tests"
CERTIFICATE_DAYS: Final = 7
PROBE_MS: Final = 1_000
LOG_TAIL_LINES: Final = 30
ALARMS: Final = ("the state is damaged", "the state needs an operator")


@dataclass(slots=True, kw_only=True)
class RealNode:
    """A node's configuration, and its process once started."""

    label: str  # names its files; also the node name, unless two nodes share a name
    name: str
    folder: Path
    data_dir: Path
    ports: Ports
    peers: Mapping[str, int] = field(default_factory=dict)
    join: tuple[int, ...] = ()
    certificates: Path | None = None
    settings: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    program: tuple[str, ...] = PROGRAM
    wrapper: tuple[str, ...] = ()  # a command that replaces itself with the node's
    hosts: Mapping[str, str] = field(default_factory=dict)  # of nodes off loopback, by name
    process: Process | None = None
    paused: bool = False
    may_exit: bool = False  # the test has stopped it, or expects it to exit

    @property
    def host(self) -> str:
        return self.hosts.get(self.name, HOST)

    @property
    def file(self) -> Path:
        return self.folder / f"{self.label}.toml"

    @property
    def log_file(self) -> Path:
        return self.folder / f"{self.label}.log"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.label} was never started"
        return self.process.pid

    def log(self) -> str:
        """Return all output of the node, across restarts."""
        return self.log_file.read_text(errors="replace") if self.log_file.exists() else ""

    def tail(self) -> str:
        """Return the last lines of the log, for failure messages."""
        lines = self.log().splitlines()[-LOG_TAIL_LINES:]
        return "\n".join(f"  {self.label}| {line}" for line in lines)

    async def start(self) -> None:
        """Write the current configuration file and start the process."""
        assert not self.running, f"{self.label} is already running"
        self.file.write_text(self.config_text())
        self.paused = self.may_exit = False
        # The test's other tasks must keep running while a fork server starts.
        self.process = await trio.to_thread.run_sync(self._start_process)

    def _start_process(self) -> Process:
        environment = {k: v for k, v in os.environ.items() if not k.startswith("TREMULA_")}
        with self.log_file.open("ab") as log:
            return start_process(
                [*self.wrapper, sys.executable, "-m", *self.program],
                ["node", "start", "--config", str(self.file)],
                environment={**environment, "PYTHONPATH": str(ROOT), **self.environment},
                stdout=log.fileno(),
                stderr=log.fileno(),
                node=self.name,
            )

    async def wait_for_exit(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self.process is not None, f"{self.label} was never started"
        self.may_exit = True
        await until(
            lambda: not self.running,
            lambda: f"{self.label} exits\n{self.tail()}",
            timeout_s=timeout_s,
        )
        return self.process.wait()

    def send_signal(self, number: signal.Signals) -> None:
        """Signal the process, if it still runs."""
        if self.running:
            assert self.process is not None
            self.process.send_signal(number)

    def config_text(self) -> str:
        """Return the contents of the configuration file."""
        peers = ", ".join(
            f'{{ name = "{name}", address = "{self.hosts.get(name, HOST)}:{port}" }}'
            for name, port in self.peers.items()
        )
        join = ", ".join(f'"{HOST}:{port}"' for port in self.join)
        text = f'[node]\nname = "{self.name}"\ndata_dir = "{self.data_dir}"\n\n[cluster]\n'
        text += f"join = [{join}]\n" if self.join else f"peers = [{peers}]\n"
        text += "\n[listen]\n"
        for key, port in self.ports._asdict().items():
            text += f'{key} = "{self.host}:{port}"\n'
        if self.certificates is not None:
            at = self.certificates
            text += f'\n[tls]\nca = "{at / "ca.crt"}"\n'
            text += f'certificate = "{at / self.name}.crt"\nkey = "{at / self.name}.key"\n'
        return f"{text}\n{self.settings}"


class RealCluster:
    """A cluster of node processes.

    On entry, it starts the initial members and waits until they are ready. On exit, it kills all
    processes, and fails if a node exited unexpectedly or logged a traceback.
    """

    def __init__(
        self,
        folder: Path,
        names: Iterable[str] = NAMES,
        *,
        tls: bool = False,
        settings: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Add the TOML in `settings` to each node's file, and `environment` to its process."""
        self.folder = folder
        self.settings = settings
        self.environment = environment or {}
        self.certificates = folder / "certificates" if tls else None
        self.initial_members = tuple(names)
        self.nodes: dict[str, RealNode] = {}
        folder.mkdir(parents=True, exist_ok=True)
        if self.certificates is not None:
            make_ca(self.certificates)
        for name in self.initial_members:
            self.add(name)
        peers = {name: self.nodes[name].ports.peer for name in self.initial_members}
        for name in self.initial_members:
            self.nodes[name].peers = peers

    def add(self, label: str, *, name: str | None = None, joins: bool = False) -> RealNode:
        """Prepare another node without starting it, so that a test can change its fields first."""
        name = name or label
        if self.certificates is not None and not (self.certificates / f"{name}.crt").exists():
            make_certificate(self.certificates, name)
        node = RealNode(
            label=label,
            name=name,
            folder=self.folder,
            data_dir=self.folder / f"data-{label}",
            ports=free_ports(),
            certificates=self.certificates,
            settings=self.settings,
            environment=self.environment,
        )
        if joins:
            node.join = tuple(
                self.nodes[initial_member].ports.peer for initial_member in self.initial_members
            )
        self.nodes[label] = node
        return node

    async def __aenter__(self) -> RealCluster:
        try:
            await self.start(*self.initial_members)
        except BaseException:
            await self.__aexit__(*sys.exc_info())
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        nodes = self.nodes.values()
        crashed = [node for node in nodes if node.process and not (node.running or node.may_exit)]
        with trio.CancelScope(shield=True):
            for node in nodes:
                node.send_signal(signal.SIGKILL)
            for node in nodes:
                if node.process is not None:
                    await node.wait_for_exit()
        if error is not None:
            print("\n".join(node.tail() for node in nodes), file=sys.stderr)
            return
        for node in crashed:
            raise AssertionError(f"node {node.label} exited unexpectedly\n{node.tail()}")
        for node in nodes:
            assert "Traceback" not in node.log(), (
                f"node {node.label} logged a traceback\n{node.tail()}"
            )

    # --- processes ---

    async def start(self, *labels: str) -> None:
        """Start nodes, and wait until each is ready."""
        for label in labels:
            await self.nodes[label].start()
        await self.ready(*labels)

    async def ready(self, *labels: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until /readyz succeeds on each node. Fail at once if a node exits."""
        for label in labels:
            node = self.nodes[label]

            async def check(node: RealNode = node) -> bool:
                assert node.running, f"{node.label} exited before it was ready\n{node.tail()}"
                return await is_ready(Address(node.host, node.ports.http))

            await until(check, f"{label} is ready", timeout_s=timeout_s)

    async def stop(self, label: str) -> int:
        """Send SIGTERM and return the exit code."""
        self.nodes[label].may_exit = True
        self.nodes[label].send_signal(signal.SIGTERM)
        return await self.nodes[label].wait_for_exit()

    async def kill(self, *labels: str) -> None:
        """Send SIGKILL to all of these nodes at once."""
        for label in labels:
            self.nodes[label].may_exit = True
            self.nodes[label].send_signal(signal.SIGKILL)
        for label in labels:
            await self.nodes[label].wait_for_exit()

    def pause(self, label: str) -> None:
        """Send SIGSTOP. The node's sockets stay open."""
        self.nodes[label].send_signal(signal.SIGSTOP)
        self.nodes[label].paused = True

    def resume(self, label: str) -> None:
        self.nodes[label].send_signal(signal.SIGCONT)
        self.nodes[label].paused = False

    # --- queries ---

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS context for clients, or None without TLS."""
        at = self.certificates
        if at is None:
            return None
        return client_context(at / "ca.crt", at / f"{CLIENT}.crt", at / f"{CLIENT}.key")

    def endpoint(self, label: str) -> Address:
        return Address(self.nodes[label].host, self.nodes[label].ports.client)

    def client(
        self, *labels: str, timeout_ms: int = 20_000
    ) -> AbstractAsyncContextManager[TrioClient]:
        """Open a client for these nodes in this order, or for all nodes."""
        endpoints = [self.endpoint(label) for label in labels or self.nodes]
        options = ClientOptions(timeout=f"{timeout_ms}ms")
        return open_trio_client(endpoints, tls=self.context(), options=options)

    async def status(self, label: str) -> dict[str, Any] | None:
        """Return a node's status, or None if it does not respond."""
        node = self.nodes[label]
        if not node.running or node.paused:
            return None
        try:
            async with self.client(label, timeout_ms=PROBE_MS) as client:
                return await client.status()
        except TremulaError:
            return None

    async def leader(self, *, other_than: str | None = None, timeout_s: float = TIMEOUT_S) -> str:
        """Wait until a node reports that it is the leader, and return its label."""

        async def check() -> str | None:
            for label in self.nodes:
                status = await self.status(label)
                if status and status["role"] == "leader" and label != other_than:
                    return label
            return None

        exclusion = f" other than {other_than}" if other_than else ""
        return await until(check, f"there is a leader{exclusion}", timeout_s=timeout_s)

    async def until_converged(self, *labels: str, timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        """Wait for equal applied indexes, compare the digests, and return one status."""

        async def check() -> list[dict[str, Any]] | None:
            found = [await self.status(label) for label in labels or self.nodes]
            statuses = [status for status in found if status is not None]
            indexes = {status["applied_index"] for status in statuses}
            return statuses if len(statuses) == len(found) and len(indexes) == 1 else None

        statuses = await until(check, "all nodes are at one applied index", timeout_s=timeout_s)
        digests = {status["node"]: status["digest"] for status in statuses}
        assert len(set(digests.values())) == 1, f"the states differ: {digests}"
        return statuses[0]

    async def has_rows_of_peers(self, label: str, *labels: str) -> bool:
        """Return whether a node serves, and stores the same rows as these nodes, or as all."""
        status = await self.status(label)
        if status is None or status["problem"]:
            return False
        try:
            async with self.client(label, timeout_ms=2_000) as client:
                scan = await client.request("doctor.scan", timeout="1m")
        except TremulaError:
            return False
        peers = ", ".join(sorted(name for name in labels or self.nodes if name != label))
        return not scan["problems"] and scan["detail"].endswith(f"equal those of {peers}")

    async def until_rows_agree(self, *labels: str) -> None:
        """Wait until these nodes, or all, have compared their rows. None may have found damage."""
        first = next(iter(labels or self.nodes))
        await until(lambda: self.has_rows_of_peers(first, *labels), "the nodes compare their rows")
        for node in self.nodes.values():
            assert not any(text in node.log() for text in ALARMS), f"a false alarm\n{node.tail()}"

    async def until_logged(self, label: str, text: str, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until a node's log contains `text`."""

        async def check() -> bool:
            return text in self.nodes[label].log()

        await until(check, f"{label} logs {text!r}", timeout_s=timeout_s)

    async def cli(
        self, *arguments: str, via: Iterable[str] = ()
    ) -> subprocess.CompletedProcess[str]:
        """Run `cluster ARGUMENTS` as a user would, against these nodes or all."""
        environment = self.cli_environment(via)
        with trio.fail_after(TIMEOUT_S):
            done = await trio.run_process(
                [*cluster_command(environment), *arguments],
                env=environment,
                capture_stdout=True,
                capture_stderr=True,
                check=False,
            )
        out, err = done.stdout.decode(), done.stderr.decode()
        return subprocess.CompletedProcess(done.args, done.returncode, out, err)

    def cli_environment(self, via: Iterable[str] = ()) -> dict[str, str]:
        """Return the environment that points the CLI at these nodes, or at all nodes."""
        endpoints = [str(self.endpoint(label)) for label in tuple(via) or self.nodes]
        found = {"PYTHONPATH": str(ROOT), "TREMULA_ENDPOINTS": ",".join(endpoints)}
        if (at := self.certificates) is not None:
            found["TREMULA_CA"] = str(at / "ca.crt")
            found["TREMULA_CERTIFICATE"] = str(at / f"{CLIENT}.crt")
            found["TREMULA_KEY"] = str(at / f"{CLIENT}.key")
        return {**os.environ, **found}


def make_ca(directory: Path) -> None:
    """Create a CA for one cluster, and a client certificate."""
    now = datetime.now(UTC)
    create_ca(directory, "tests", now)
    issue(directory, CLIENT, kind=HolderKind.CLIENT, hosts=(), days=CERTIFICATE_DAYS, now=now)


def make_certificate(directory: Path, name: str) -> None:
    """Issue a node certificate with the CA in `directory`."""
    hosts = (HOST, "localhost")
    now = datetime.now(UTC)
    issue(directory, name, kind=HolderKind.NODE, hosts=hosts, days=CERTIFICATE_DAYS, now=now)


def live_processes() -> dict[int, int]:
    """Return the process group of each running process, by id. An orphan that has exited stays a
    zombie until its new parent reaps it, so signal 0 cannot show that it is gone."""
    found = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, _, group, *_ = file.read_text().rpartition(")")[2].split()
        except FileNotFoundError, ProcessLookupError:
            continue
        if state != "Z":
            found[int(file.parent.name)] = int(group)
    return found
