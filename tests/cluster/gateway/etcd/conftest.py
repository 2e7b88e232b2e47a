"""The fixture for a node with an etcd port."""

from collections.abc import Iterator

import pytest

from tests.cluster.gateway.etcd.grpc_client import GrpcClient
from tests.harness.etcd.ports import LivePort, live_port


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LivePort]:
    """Run one node for the tests of a module. It must be gone before a simulated run starts."""
    with live_port(tmp_path_factory.mktemp("etcd")) as live:
        yield live


@pytest.fixture
def grpc(port: LivePort) -> Iterator[GrpcClient]:
    """Connect to the node with gRPC."""
    with GrpcClient(port.etcd.port) as client:
        yield client
