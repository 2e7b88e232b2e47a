"""Two Vault servers with high availability on three nodes, with the leader killed in the middle."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from tests.harness.etcd.processes import Background, background, responds
from tests.harness.etcd.programs import program
from tests.harness.etcd.stores import Store
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import TIMEOUT_S, until

PROGRAMS = ("vault",)
HEALTH = "/sys/health"
ACTIVE, STANDBY, UNINITIALIZED = 200, 429, 501


@asynccontextmanager
async def open_vault(
    store: Store, folder: Path, name: str
) -> AsyncIterator[tuple[Background, httpx.AsyncClient]]:
    address, cluster_address = (f"{HOST}:{port}" for port in free_port_numbers(2))
    listener = {"address": address, "cluster_address": cluster_address, "tls_disable": True}
    settings = {
        "storage": {"etcd": {"address": ",".join(store.urls), "ha_enabled": "true"}},
        "listener": [{"tcp": listener}],
        "api_addr": f"http://{address}",
        "cluster_addr": f"https://{cluster_address}",
        "disable_mlock": True,
    }
    (folder / f"{name}.json").write_text(json.dumps(settings))
    command = [program("vault", "vault"), "server", f"-config={name}.json"]
    url = f"http://{address}/v1"
    async with (
        background(command, folder / f"{name}.log") as server,
        httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False) as http,
    ):
        await until(lambda: responds(http, "/sys/seal-status"))
        yield server, http


@pytest.mark.full
async def test_vault(store: Store, tmp_path: Path) -> None:
    """The standby takes over with all secrets when the active server's lease expires."""
    async with (
        open_vault(store, tmp_path, "one") as (server, one),
        open_vault(store, tmp_path, "two") as (_, two),
    ):
        assert await responds(one, HEALTH, UNINITIALIZED)
        shares = {"secret_shares": 1, "secret_threshold": 1}
        keys = (await one.put("/sys/init", json=shares)).raise_for_status().json()
        for vault, role in ((one, ACTIVE), (two, STANDBY)):
            vault.headers["X-Vault-Token"] = keys["root_token"]
            (await vault.put("/sys/unseal", json={"key": keys["keys"][0]})).raise_for_status()
            await until(lambda vault=vault, role=role: responds(vault, HEALTH, role))
        (await one.post("/sys/mounts/kv", json={"type": "kv"})).raise_for_status()
        (await one.put("/kv/before", json={"color": "red"})).raise_for_status()
        await store.kill_leader()
        (await one.put("/kv/after", json={"color": "blue"})).raise_for_status()
        assert await responds(two, HEALTH, STANDBY)
        await server.stop()
        await until(lambda: responds(two, "/kv/after"))
        assert await responds(two, HEALTH, ACTIVE)
        assert (await two.get("/kv/before")).json()["data"] == {"color": "red"}
        (await two.delete("/kv/before")).raise_for_status()
        assert (await two.request("LIST", "/kv/")).json()["data"]["keys"] == ["after"]
