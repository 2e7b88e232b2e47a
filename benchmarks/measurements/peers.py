"""Find the systems that Tremula is compared with, and their versions."""

import re
import shutil
import subprocess
from dataclasses import dataclass

from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.queues.servers import find_postgres

_PRINT_VERSION = "import sys, importlib.metadata as m; print(m.version(sys.argv[1]))"


@dataclass(frozen=True, slots=True)
class Program:
    """A server that must be in `PATH`."""

    command: str
    source: str  # completes "install it ..."
    oldest: tuple[int, ...] = ()  # the first version that makes a fair comparison

    def version(self, python: str) -> str:
        path = find_postgres() if self.command == "postgres" else shutil.which(self.command)
        version = _read_version([path, "--version"]) if path else None
        if version is None:
            raise PeerNotInstalled(f"{self.command} is not in PATH: install it {self.source}")
        if tuple(map(int, version.split("."))) < self.oldest:
            oldest = ".".join(map(str, self.oldest))
            raise PeerNotInstalled(
                f"{self.command} is {version}, which is older than {oldest}:"
                f" install it {self.source}"
            )
        return version


@dataclass(frozen=True, slots=True)
class Package:
    """A package of the peers' Python."""

    name: str
    requirements: str = ""  # what it needs here besides its own dependencies

    def version(self, python: str) -> str:
        version = _read_version([python, "-c", _PRINT_VERSION, self.name])
        if version is None:
            install = f"{python} -m pip install {self.name} {self.requirements}".strip()
            raise PeerNotInstalled(
                f"{self.name} is missing: run `{install}`, or name another Python with --python"
            )
        return version


PEERS: dict[str, Program | Package] = {
    "PostgreSQL": Program("postgres", "with `apt install postgresql`"),
    "Redis": Program("redis-server", "with `apt install redis-server`"),
    "etcd": Program(
        "etcd", "with etcdctl, from Debian 13 or https://github.com/etcd-io/etcd/releases", (3, 5)
    ),
    "NATS": Program("nats-server", "from https://github.com/nats-io/nats-server/releases", (2, 12)),
    "Restate": Program("restate-server", "with `npm install -g @restatedev/restate-server`"),
    "Temporal": Program("temporal", "from conda-forge's package temporalio-cli"),
    "restate-sdk": Package("restate-sdk", "hypercorn uvloop"),
    "Celery": Package("celery", "packaging 'redis[hiredis]'"),
    "RQ": Package("rq"),
    "procrastinate": Package("procrastinate", "'psycopg[binary,pool]'"),
    "DBOS": Package("dbos"),
    "temporalio": Package("temporalio"),
    "etcd-sdk-python": Package("etcd-sdk-python", "protobuf"),
    "nats-py": Package("nats-py"),
}


def find_versions(names: list[str], python: str) -> dict[str, str]:
    """Return the version of each peer, or raise one error that lists all missing peers."""
    versions, problems = {}, []
    for name in dict.fromkeys(names):
        try:
            versions[name] = PEERS[name].version(python)
        except PeerNotInstalled as error:
            problems.append(str(error))
    if problems:
        raise PeerNotInstalled("\n".join(problems))
    return versions


def _read_version(command: list[str]) -> str | None:
    try:
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return None
    # conda-forge's Temporal reports 0.0.0 before the version of its server.
    return next((each for each in re.findall(r"\d+(?:\.\d+)+", output) if each != "0.0.0"), None)
