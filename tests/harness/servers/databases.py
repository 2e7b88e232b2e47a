"""Real SQL servers for tests, benchmarks and proofs.

A test asks for the fixture `postgres_url`, `pgbouncer_url` or `mysql_url`, and gets an empty
database on a server that the tests of its process share. A script, or a test that restarts the
server, has its own:

    with Postgres() as server:
        url = server.create_database()  # postgresql://postgres@127.0.0.1:PORT/NAME
"""

import itertools
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar, Self

import pytest

from tests.harness.cleanup import kill_at_exit
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import TIMEOUT_S, until_sync


class Server:
    """A database server on a loopback port, with its data in a temporary folder."""

    program: ClassVar[str]
    folders: ClassVar[str]  # where distributions install it, besides the PATH
    url_prefix: ClassVar[str]
    crash_signal: ClassVar[int]

    def __init__(self, *, is_durable: bool = False, flags: Sequence[str] = ()) -> None:
        self.flags = flags
        self.is_durable = is_durable  # whether commits wait for the disk
        self.port = free_port_numbers(1)[0]
        self._names = (f"test{number}" for number in itertools.count())
        self._process: subprocess.Popen[bytes] | None = None
        self._user: dict[str, Any] = {}
        if os.getuid() == 0:  # the servers refuse to run as root
            nobody = pwd.getpwnam("nobody")
            self._user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}

    @classmethod
    def find(cls) -> Path | None:
        """Return the server's executable, if it is installed."""
        installed = Path("/").glob(f"{cls.folders}/{cls.program}")
        found = shutil.which(cls.program) or max(installed, default=None)
        return Path(found).resolve() if found else None

    def __enter__(self) -> Self:
        executable = self.find()
        assert executable, f"install the server `{self.program}`, and add its folder to the PATH"
        self.executable = executable
        self.folder = Path(tempfile.mkdtemp(prefix=f"tremula-{self.program}-"))
        try:
            if self._user:
                os.chown(self.folder, self._user["user"], self._user["group"])
            self._initialize()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()
        shutil.rmtree(self.folder)

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        process = self._spawn([*self._serve_command(), *self.flags])

        def is_ready() -> bool:
            assert process.poll() is None, self.log()
            try:
                self._connect().close()
            except Exception:  # each driver has its own errors
                return False
            return True

        until_sync(is_ready, self.log)

    def stop(self) -> None:
        """Stop the server without a checkpoint, as a crash does."""
        if self._process is not None:
            self._process.send_signal(self.crash_signal)
            self._process.wait(TIMEOUT_S)

    def create_database(self) -> str:
        """Create an empty database, and return its URL."""
        name = next(self._names)
        with closing(self._connect()) as connection:
            connection.cursor().execute(f"CREATE DATABASE {name}")
        return f"{self.url_prefix}@{HOST}:{self.port}/{name}"

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def _spawn(self, command: list[Any]) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen(
                command,
                cwd=self.folder,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **self._user,
            )
        kill_at_exit(self._process.pid)
        return self._process

    def _initialize(self) -> None:
        assert self._spawn(self._initialize_command()).wait() == 0, self.log()

    def _initialize_command(self) -> list[Any]:
        raise NotImplementedError

    def _serve_command(self) -> list[Any]:
        raise NotImplementedError

    def _connect(self) -> Any:
        raise NotImplementedError


class Postgres(Server):
    """PostgreSQL, with the user `postgres` and no password."""

    program = "postgres"
    folders = "usr/lib/postgresql/*/bin"
    url_prefix = "postgresql://postgres"
    crash_signal = signal.SIGQUIT

    def drop_database(self, url: str) -> None:
        with self._connect() as connection:
            connection.execute(f"DROP DATABASE {url.rpartition('/')[2]} WITH (FORCE)")

    def _initialize_command(self) -> list[Any]:
        options = "-D data -U postgres --auth=trust --encoding=UTF8 --no-locale --no-sync"
        return [self.executable.with_name("initdb"), *options.split()]

    def _serve_command(self) -> list[Any]:
        options = f"-D data -h {HOST} -p {self.port} --fsync={self.is_durable}"
        return [self.executable, *options.split(), "--unix_socket_directories="]

    def _connect(self) -> Any:
        import psycopg

        return psycopg.connect(host=HOST, port=self.port, user="postgres", autocommit=True)


class PostgresReplica(Postgres):
    """A streaming replica."""

    def __init__(self, primary: Server) -> None:
        super().__init__()
        self._primary = primary

    def promote(self) -> None:
        with self._connect() as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)

    def _initialize_command(self) -> list[Any]:
        options = f"-D data -h {HOST} -p {self._primary.port} -U postgres -R -c fast --no-sync"
        return [self.executable.with_name("pg_basebackup"), *options.split()]


class PgBouncer(Postgres):
    """PgBouncer in transaction mode. All clients of a database share one session."""

    program = "pgbouncer"
    folders = "usr/sbin"
    crash_signal = signal.SIGKILL

    def __init__(self, postgres: Server) -> None:
        super().__init__()
        self._postgres = postgres

    def create_database(self) -> str:
        return self._postgres.create_database().replace(
            f":{self._postgres.port}/", f":{self.port}/"
        )

    def _initialize(self) -> None:
        (self.folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host={HOST} port={self._postgres.port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {self.port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n"
        )

    def _serve_command(self) -> list[Any]:
        return [self.executable, "pgbouncer.ini"]


class MySQL(Server):
    """MySQL, with the user `root` and no password."""

    program = "mysqld"
    folders = "usr/sbin"
    url_prefix = "mysql://root"
    crash_signal = signal.SIGKILL

    def _initialize_command(self) -> list[Any]:
        return [*self._serve_command(), "--initialize-insecure"]

    def _serve_command(self) -> list[Any]:
        return [
            self.executable,
            "--no-defaults",
            f"--datadir={self.folder}/data",
            f"--socket={self.folder}/socket",
            f"--bind-address={HOST}",
            f"--port={self.port}",
            f"--innodb-flush-log-at-trx-commit={1 if self.is_durable else 2}",
            "--loose-mysqlx=OFF",
            "--skip-log-bin",
        ]

    def _connect(self) -> Any:
        import pymysql

        return pymysql.connect(host=HOST, port=self.port, user="root", autocommit=True)


def running(server: Server) -> Iterator[Server]:
    if server.find() is None and not os.environ.get("CI"):
        pytest.skip(f"the server `{server.program}` is not installed")
    with server:
        yield server


@pytest.fixture(scope="session")
def postgres() -> Iterator[Server]:
    yield from running(Postgres())


@pytest.fixture(scope="session")
def pgbouncer(postgres: Server) -> Iterator[Server]:
    yield from running(PgBouncer(postgres))


@pytest.fixture(scope="session")
def mysql() -> Iterator[Server]:
    yield from running(MySQL())


@pytest.fixture
def postgres_url(postgres: Postgres) -> Iterator[str]:
    url = postgres.create_database()
    yield url
    postgres.drop_database(url)  # deleting its files is slow once they have reached the disk


@pytest.fixture
def pgbouncer_url(pgbouncer: Server) -> str:
    return pgbouncer.create_database()


@pytest.fixture
def mysql_url(mysql: Server) -> str:
    return mysql.create_database()
