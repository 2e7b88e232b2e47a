"""Patroni with two PostgreSQL instances on three nodes, with the leader killed in the middle."""

import json
import os
import pwd
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.harness.etcd.processes import Background, background, responds, run
from tests.harness.etcd.programs import folder_of, program
from tests.harness.etcd.stores import Store
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import live_processes
from tests.harness.waiting import until

PROGRAMS = ("patroni", "postgresql")
START_TIMEOUT_S = 240.0


def unprivileged() -> dict[str, Any]:
    """Return the options that start a process as another user than root, as PostgreSQL requires."""
    if os.getuid() != 0:
        return {}
    user = pwd.getpwnam("nobody")
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder for that user, who cannot enter pytest's."""
    with tempfile.TemporaryDirectory(prefix="tremula-patroni-") as name:
        if user := unprivileged():
            os.chown(name, user["user"], user["group"])
        yield Path(name)


@dataclass(frozen=True, slots=True)
class Instance:
    """Patroni and the PostgreSQL server that it manages."""

    patroni: Background
    data: Path
    url: str
    port: int

    async def sql(self, statement: str) -> str:
        """Return the result, which is empty if the statement fails."""
        psql = [program("postgresql", "psql"), f"postgres://postgres@{HOST}:{self.port}", "-Atc"]
        return (await run([*psql, statement], self.data.parent, check=False)).stdout.strip()

    async def crash(self) -> None:
        """Stop both at once, so that only the expiry of the lease frees the leader key."""
        await self.patroni.stop()
        with suppress(FileNotFoundError, ProcessLookupError):
            pid = int((self.data / "postmaster.pid").read_text().split()[0])
            os.kill(pid, signal.SIGQUIT)
            await until(lambda: pid not in live_processes())


@asynccontextmanager
async def open_instance(store: Store, folder: Path, name: str) -> AsyncIterator[Instance]:
    api, port = free_port_numbers(2)
    settings = {
        "scope": "shop",
        "name": name,
        "etcd3": {"hosts": store.addresses},
        "restapi": {"listen": f"{HOST}:{api}", "connect_address": f"{HOST}:{api}"},
        "bootstrap": {
            "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9},
            "initdb": ["no-sync", {"auth": "trust"}],
        },
        "postgresql": {
            "listen": f"{HOST}:{port}",
            "connect_address": f"{HOST}:{port}",
            "data_dir": str(folder / name),
            "bin_dir": str(folder_of("postgresql") / "bin"),
            "authentication": {
                "superuser": {"username": "postgres"},
                "replication": {"username": "replicator"},
            },
            "basebackup": ["no-sync", {"checkpoint": "fast"}],
            "parameters": {"unix_socket_directories": "", "fsync": "off"},
        },
        "watchdog": {"mode": "off"},
    }
    file = folder / f"{name}.yml"
    file.write_text(json.dumps(settings))
    file.chmod(0o644)
    command = [program("patroni", "patroni"), file.name]
    async with background(command, folder / f"{name}.log", **unprivileged()) as patroni:
        instance = Instance(patroni, folder / name, f"http://{HOST}:{api}", port)
        try:
            yield instance
        finally:
            await instance.crash()


@pytest.mark.full
async def test_patroni(store: Store, folder: Path) -> None:
    """The primary keeps its role when the store's leader dies, and loses it when it crashes."""
    async with (
        httpx.AsyncClient(trust_env=False) as http,
        open_instance(store, folder, "one") as one,
    ):
        await until(lambda: responds(http, f"{one.url}/primary"), timeout_s=START_TIMEOUT_S)
        async with open_instance(store, folder, "two") as two:
            await until(lambda: responds(http, f"{two.url}/replica"), timeout_s=START_TIMEOUT_S)
            await store.kill_leader()

            async def reconfigure() -> bool:
                return (await http.patch(f"{one.url}/config", json={"color": "red"})).is_success

            async def has_configuration() -> bool:
                return (await http.get(f"{two.url}/config")).json().get("color") == "red"

            await until(reconfigure)
            await until(has_configuration)
            assert await one.sql("CREATE TABLE orders AS SELECT 1 AS id") == "SELECT 1"
            assert await until(lambda: two.sql("SELECT id FROM orders")) == "1"
            await one.crash()
            await until(lambda: responds(http, f"{two.url}/primary"))
            assert await until(lambda: two.sql("INSERT INTO orders VALUES(2)")) == "INSERT 0 1"
            members = (await http.get(f"{two.url}/cluster")).json()["members"]
            assert [each["name"] for each in members if each["role"] == "leader"] == ["two"]
