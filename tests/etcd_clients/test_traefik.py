"""Traefik's etcd provider on three nodes, with the leader killed in the middle."""

from pathlib import Path

import httpx
import pytest

from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.processes import background, responds
from tests.harness.etcd.programs import program
from tests.harness.etcd.stores import Store
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import until

PROGRAMS = ("etcd", "traefik")


@pytest.mark.full
async def test_traefik(store: Store, tmp_path: Path) -> None:
    """Routes appear and disappear with their keys."""
    etcdctl, address = Etcdctl(store.urls, tmp_path), f"{HOST}:{free_port_numbers(1)[0]}"

    async def add_route(name: str) -> None:
        await etcdctl("put", f"traefik/http/routers/{name}/rule", f"Path(`/{name}`)")
        await etcdctl("put", f"traefik/http/routers/{name}/service", "ping@internal")

    command = [
        program("traefik", "traefik"),
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--entrypoints.web.address={address}",
        "--ping.manualrouting=true",
        f"--providers.etcd.endpoints={','.join(store.addresses)}",
    ]
    await add_route("before")
    async with (
        background(command, tmp_path / "traefik.log"),
        httpx.AsyncClient(base_url=f"http://{address}", trust_env=False) as http,
    ):
        await until(lambda: responds(http, "/before"))
        await store.kill_leader()
        assert await responds(http, "/after", 404)
        await add_route("after")
        await until(lambda: responds(http, "/after"))
        await etcdctl("del", "--prefix", "traefik/http/routers/before/")
        await until(lambda: responds(http, "/before", 404))
