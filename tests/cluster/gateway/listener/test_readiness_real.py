"""A port is ready only while it can serve requests."""

from pathlib import Path

import pytest
import trio

from tests.harness.etcd.ports import JsonClient
from tests.harness.gateways import gateway_process
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until

pytestmark = pytest.mark.slow


async def until_status(status: int, path: str, *ports: int) -> None:
    """Wait until each of these ports responds to a page with a status."""

    def has_status(port: int) -> bool:
        try:
            return JsonClient(port).exchange("GET", path)[0] == status
        except OSError:
            return False

    for port in ports:
        await until(
            lambda port=port: trio.to_thread.run_sync(has_status, port),  # type: ignore[misc]
            f"{path} of port {port} responds with {status}",
        )


async def test_no_port_of_a_removed_node_is_ready(tmp_path: Path) -> None:
    """After a restart it knows no node to which its gateways could pass requests."""
    gateway, etcd = free_port_numbers(2)
    async with RealCluster(tmp_path, ["a", "b"]) as cluster:
        leader = await cluster.leader()
        removed = cluster.nodes["b" if leader == "a" else "a"]
        async with cluster.client(leader) as client:
            await client.request("member.remove", [removed.name])
        await cluster.stop(removed.name)
        removed.settings += f'[gateway]\nlisten = "{HOST}:{gateway}"\n'
        removed.settings += f'[etcd]\nlisten = "{HOST}:{etcd}"\n'
        await removed.start()
        ports = removed.ports.http, etcd, gateway
        await until_status(200, "/livez", *ports)
        assert [JsonClient(port).exchange("GET", "/readyz")[0] for port in ports] == [503] * 3


async def test_a_gateway_without_credentials_follows_the_quorum(tmp_path: Path) -> None:
    """The nodes refuse it. It is ready while any of them can serve, even if its first one hangs."""
    (port,) = free_port_numbers(1)
    async with RealCluster(tmp_path) as cluster:
        assert (await cluster.cli("token", "create", "first", "--role", "admin")).returncode == 0
        endpoints = ",".join(str(cluster.endpoint(name)) for name in "abc")
        with gateway_process(endpoints, f"{HOST}:{port}"):
            await until_status(401, "/api/v1/kv/a", port)
            cluster.pause("a")
            await until_status(200, "/readyz", port)
            await cluster.kill("a", "b")
            await until_status(503, "/readyz", port)
            await until_status(200, "/livez", port)
            await cluster.start("b")
            await until_status(200, "/readyz", port)
