"""The limits on connections: high enough for Kubernetes, and reported when they are reached."""

import json
import resource
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest

from cluster.core.net import descriptors
from cluster.core.net.network import CONNECTIONS_MAX
from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.grpc_client import GrpcClient
from tests.cluster.gateway.etcd.tls_port import WATCH, eventually
from tests.harness.etcd.ports import JsonClient, add_etcd_ports, live_port
from tests.harness.leaders import status_of
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster

pytestmark = pytest.mark.slow

KUBERNETES_CONNECTIONS = 3 * 2_100


@pytest.fixture(autouse=True)
def many_descriptors() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    descriptors.raise_limit()
    if (descriptors.limit() or 1 << 20) < KUBERNETES_CONNECTIONS + 1_000:
        pytest.skip("the hard limit on open files is too low")
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.costly
def test_defaults_serve_three_api_servers_with_2000_crds(tmp_path: Path) -> None:
    """Each connection has a watch, and all have one address and one identity."""
    with live_port(tmp_path) as port, ExitStack() as stack:
        clients = []
        for _ in range(KUBERNETES_CONNECTIONS):
            clients.append(client := stack.enter_context(GrpcClient(port.etcd.port)))
            client.send(client.open("Watch/Watch"), WATCH)
        assert not any(each.receive(1, pb.WatchResponse).canceled for each in clients)
        port.client.put("app/k", b"v")
        assert all(each.receive(1, pb.WatchResponse).events for each in clients)


async def test_every_port_reports_its_limit(tmp_path: Path) -> None:
    """The log has one line for each limit, and `cluster doctor` names the setting."""
    cluster = RealCluster(tmp_path, ["a"])
    node, etcd, (gateway,) = cluster.nodes["a"], add_etcd_ports(cluster)["a"], free_port_numbers(1)
    node.settings += (
        f'[gateway]\nlisten = "{HOST}:{gateway}"\n[limits.client]\nconnections_max = 20\n'
        "[limits.gateway]\nconnections_max = 15\naddress_connections_max = 10\n"
    )
    expected = {}

    async def exceed(port: int, sources: int, count: int, detail: str, remedy: str) -> None:
        expected[detail] = remedy
        with ExitStack() as stack:
            for n in range(count + 5):
                source = f"127.0.0.{1 + n % sources}", 0
                stack.enter_context(socket.create_connection((HOST, port), source_address=source))
            await cluster.until_logged("a", detail)

    async with cluster:
        await eventually(JsonClient(etcd).is_healthy)
        await cluster.until_logged("a", "gateway serves")
        for port, sources, count, name, key, section in (
            (etcd, 1, 10, "etcd port", "address_connections_max", "gateway"),
            (gateway, 4, 15, "gateway", "connections_max", "gateway"),
            (node.ports.client, 1, 20, "client port", "connections_max", "client"),
        ):
            detail = f"the {name} reached {key} = {count}"
            await exceed(port, sources, count, detail, f"{key} in [limits.{section}]")
        for port, name in ((node.ports.peer, "peer port"), (node.ports.http, "metrics port")):
            await exceed(port, 1, CONNECTIONS_MAX, f"the {name} reached its limit", "is fixed")
        process = (await status_of(cluster, "a"))["etcd"]["process"]
        resource.prlimit(process, resource.RLIMIT_NOFILE, (24, 24))
        await exceed(etcd, 4, 9, "the etcd port reached the limit of 24 open files", "LimitNOFILE")
        report = json.loads((await cluster.cli("doctor", "--json")).stdout)
    found = [each for each in report["findings"] if each["check"] == "connections"]
    for detail, remedy in expected.items():
        assert [remedy in each["remedy"] for each in found if detail in each["detail"]] == [True]
        assert node.log().count(detail) == 1


async def test_doctor_names_the_limit_that_keeps_it_out(tmp_path: Path) -> None:
    """A node whose client port is full is not reported as stopped."""
    cluster = RealCluster(tmp_path, ["a"], settings="[limits.client]\nconnections_max = 20\n")
    async with cluster, AsyncExitStack() as stack:
        for _ in range(20):
            await (await stack.enter_async_context(cluster.client())).request("ping")
        report = json.loads((await cluster.cli("doctor", "--json")).stdout)
    (finding,) = [each for each in report["findings"] if each["check"] == "connections"]
    assert "connections_max in [limits.client]" in finding["remedy"]
