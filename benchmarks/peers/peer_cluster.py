"""Run three servers of another system on loopback, and measure their CPU and memory usage."""

import os
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.harness.cleanup import kill_at_exit

READY_S = 20.0
HOST = "127.0.0.1"


class PeerNotInstalled(Exception):
    """The system to measure is not installed. The message explains how to install it."""


class PeerCluster(ABC):
    """A context manager that starts and stops the server processes. The caller owns the folder."""

    name = ""

    def __init__(self, binary: str, folder: Path, size: int = 3) -> None:
        self._binary = binary
        self._folder = folder
        ports = free_ports(size * 2)
        self.client_ports = ports[:size]
        self._peer_ports = ports[size:]
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * size
        self.hosts = [HOST] * size
        self.wrappers: list[tuple[str, ...]] = [()] * size  # commands that run the servers
        self.version = ""

    @property
    def title(self) -> str:
        """The name and version shown in tables and rows."""
        return f"{self.name} {self.version}"

    def __enter__(self) -> Self:
        try:
            for member in range(len(self._processes)):
                self.start(member)
            self.prepare()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    @abstractmethod
    def arguments(self, member: int) -> list[str]:
        """Return the arguments that start a member, or restart it from its data folder."""

    @abstractmethod
    def leader_now(self) -> int | None:
        """Return the leader if all running members are ready, or None. Do not wait."""

    def prepare(self) -> None:
        """Wait until the cluster can be used."""
        self.leader()

    def command(self, member: int) -> list[str]:
        return [*self.wrappers[member], self._binary, *self.arguments(member)]

    def start(self, member: int) -> None:
        with (self._folder / f"m{member}.log").open("ab") as log:
            process = self._processes[member] = subprocess.Popen(
                self.command(member),
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only us, and we stop the servers
            )
        kill_at_exit(process.pid)

    def kill(self, member: int) -> None:
        """Send SIGKILL to a member and wait for it to exit."""
        process = self._processes[member]
        if process is not None:
            process.send_signal(signal.SIGKILL)
            process.wait()
        self._processes[member] = None

    def stop(self) -> None:
        for member in range(len(self._processes)):
            self.kill(member)

    def leader(self) -> int:
        """Wait until all running members are ready, and return the leader."""
        deadline = time.monotonic() + READY_S
        while time.monotonic() < deadline:
            found = self.leader_now()
            if found is not None:
                return found
            time.sleep(0.05)
        raise TimeoutError(f"no leader within {READY_S} s; see {self._folder}/m*.log")

    def processes(self) -> list[int]:
        """Return the process ids of the running members."""
        return [process.pid for process in self._processes if process is not None]

    def running(self) -> list[int]:
        return [member for member, process in enumerate(self._processes) if process is not None]

    def cpu_seconds(self) -> list[float]:
        """Return each member's user and system CPU time so far."""
        return [_cpu_seconds(process.pid) if process else 0.0 for process in self._processes]


def free_ports(count: int) -> list[int]:
    """Return unused ports. They are all bound at the same time, so they are distinct."""
    sockets = [socket.create_server((HOST, 0)) for _ in range(count)]
    ports = [int(one.getsockname()[1]) for one in sockets]
    for one in sockets:
        one.close()
    return ports


def machine_busy_seconds() -> float:
    """Return the machine's non-idle CPU time, summed over all cores and processes."""
    fields = [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    idle, waiting_for_disk = fields[3], fields[4]
    return (sum(fields) - idle - waiting_for_disk) / os.sysconf("SC_CLK_TCK")


def _cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid: int) -> float:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)
