"""The storage servers of the measured job queues. Each is a single server on a Unix socket."""

import os
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from benchmarks.peers.peer_cluster import PeerCluster, PeerNotInstalled

DEBIAN_POSTGRES = Path("/usr/lib/postgresql")
STOP_S = 60.0
OWNER, USER = "postgres", "bench"


class ServerNotInstalled(PeerNotInstalled):
    """A queue's server is not installed."""

    def __init__(self, program: str, package: str) -> None:
        super().__init__(program, package)
        self.program, self.package = program, package

    def __str__(self) -> str:
        return (
            f"no {self.program} found in PATH. Install {self.package} (Debian, conda-forge) and "
            "stop the service that the package starts"
        )


class QueueServer(PeerCluster):
    """A single server, measured with its child processes. Its data survives a restart."""

    def __init__(self, binary: str, folder: Path) -> None:
        super().__init__(binary, folder, size=1)
        self.version = _version(binary)

    @property
    def address(self) -> str:
        """The address that clients connect to."""
        raise NotImplementedError

    def cpu_seconds(self) -> list[float]:
        """Return the CPU time of the server and all its child processes."""
        return [tree_cpu_seconds(process) for process in self.processes()]


class RedisServer(QueueServer):
    """Redis or Valkey, configured to sync every write to disk before responding."""

    name = "Redis"

    def __init__(self, folder: Path) -> None:
        binary = shutil.which("redis-server") or shutil.which("valkey-server")
        if binary is None:
            raise ServerNotInstalled("redis-server or valkey-server", "redis-server")
        super().__init__(binary, folder)

    @property
    def address(self) -> str:
        return str(self._folder / "redis.sock")

    def arguments(self, member: int) -> list[str]:
        return [
            "--port", "0", "--unixsocket", self.address, "--dir", str(self._folder),
            "--appendonly", "yes", "--appendfsync", "always", "--save", "",
        ]  # fmt: skip

    def leader_now(self) -> int | None:
        """Check readiness with PING. Redis responds with errors until it has loaded its file."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(self.address)
                connection.sendall(b"PING\r\n")
                return 0 if connection.recv(64).startswith(b"+PONG") else None
        except OSError:
            return None


def find_postgres() -> str | None:
    """Return the server in PATH, or the newest one in Debian's installation folder."""
    versions = sorted(DEBIAN_POSTGRES.glob("*/bin/postgres"), key=lambda at: int(at.parts[-3]))
    return shutil.which("postgres") or (str(versions[-1]) if versions else None)


class PostgresServer(QueueServer):
    """PostgreSQL with its defaults for durability: `fsync` and `synchronous_commit` are on."""

    name = "PostgreSQL"

    def __init__(self, folder: Path) -> None:
        binary = find_postgres()
        if binary is None:
            raise ServerNotInstalled("postgres", "postgresql")
        super().__init__(binary, folder)
        self._data = folder / "data"

    @property
    def address(self) -> str:
        return str(self._folder)

    def arguments(self, member: int) -> list[str]:
        settings = (
            "listen_addresses=", "max_connections=200", "shared_buffers=1GB", "max_wal_size=4GB",
        )  # fmt: skip
        options = [word for setting in settings for word in ("-c", setting)]
        return ["-D", str(self._data), "-k", self.address, *options]

    def command(self, member: int) -> list[str]:
        """Return the command. PostgreSQL refuses to run as root, so root uses Debian's user."""
        return [*self._as_owner(), *super().command(member)]

    def start(self, member: int) -> None:
        if not self._data.exists():
            if self._as_owner():
                shutil.chown(self._folder, OWNER)
            initdb = str(Path(self._binary).with_name("initdb"))
            create = [initdb, "-D", str(self._data), "-U", USER, "--auth=trust"]
            subprocess.run([*self._as_owner(), *create], check=True, stdout=subprocess.DEVNULL)
        super().start(member)

    def kill(self, member: int) -> None:
        """Stop the server with SIGINT, which also stops its children and frees shared memory."""
        process = self._processes[member]
        if process is not None:
            process.send_signal(signal.SIGINT)
            process.wait(STOP_S)
        self._processes[member] = None

    def _as_owner(self) -> list[str]:
        if os.geteuid() != 0:
            return []
        return ["setpriv", f"--reuid={OWNER}", f"--regid={OWNER}", "--clear-groups"]

    def leader_now(self) -> int | None:
        ready = [
            str(Path(self._binary).resolve().with_name("pg_isready")),
            "-q",
            "-h",
            self.address,
        ]
        return 0 if subprocess.run(ready, check=False).returncode == 0 else None


def tree_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process and its descendants, including exited ones."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        tasks = [at.read_text().split() for at in Path(f"/proc/{pid}/task").glob("*/children")]
    except OSError:  # the process has exited
        return 0.0
    own = sum(int(field) for field in fields[11:15]) / os.sysconf("SC_CLK_TCK")
    return own + sum(tree_cpu_seconds(int(child)) for task in tasks for child in task)


def _version(binary: str) -> str:
    """Return the first dotted number in the output of `--version`."""
    output = subprocess.run(
        [binary, "--version"], capture_output=True, text=True, check=True
    ).stdout
    found = re.search(r"\d+\.[\d.]*\d", output)
    return found[0] if found else ""
