"""Nodes with an etcd port, and a small client for both of its encodings."""

import json
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

from cluster.core.node.node import Node
from cluster.features.etcd.supervisor import EtcdSupervisor
from tests.harness.cli_node import running_node
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula import Client, open_client

HOST: Final = "127.0.0.1"
TIMEOUT_S: Final = 30


class JsonClient(NamedTuple):
    """A client of the JSON gateway, with one connection for each request."""

    port: int
    tls: ssl.SSLContext | None = None
    token: str | None = None

    def connect(self) -> HTTPConnection:
        if self.tls is None:
            return HTTPConnection(HOST, self.port, timeout=TIMEOUT_S)
        return HTTPSConnection(HOST, self.port, timeout=TIMEOUT_S, context=self.tls)

    def exchange(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        """Return the status and the body, parsed if it is JSON."""
        if self.token is not None:
            headers["Authorization"] = self.token
        with closing(self.connect()) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            data = response.read()
        return response.status, json.loads(data) if data.startswith(b"{") else data

    def __call__(self, path: str, **fields: Any) -> Any:
        """Call a method such as `kv/put`, and return its response or its error."""
        return self.exchange("POST", f"/v3/{path}", json.dumps(fields))[1]

    def is_healthy(self) -> bool:
        try:
            return self.exchange("GET", "/health")[0] == 200
        except OSError:
            return False


class LivePort(NamedTuple):
    """The etcd port of a one-node cluster, a native client beside it, and the node."""

    etcd: JsonClient
    client: Client
    node: Node


@contextmanager
def live_port(folder: Path, configuration: str = "") -> Iterator[LivePort]:
    """Run a node in this process, with its etcd port. `configuration` continues [etcd]."""
    (port,) = free_port_numbers(1)
    nodes: list[Node] = []
    settings = f'[etcd]\nlisten = "{HOST}:{port}"\n{configuration}'
    with running_node(folder, settings, nodes.append) as at, open_client(at) as client:
        until_sync(JsonClient(port).is_healthy)
        yield LivePort(JsonClient(port), client, nodes[0])
        supervisor = nodes[0].components[EtcdSupervisor]
        assert supervisor.restarts == supervisor.faults == 0


def add_etcd_ports(cluster: RealCluster, configuration: str = "") -> dict[str, int]:
    """Give each node of a cluster that has not started an etcd port. Return the ports by node."""
    ports = dict(zip(cluster.nodes, free_port_numbers(len(cluster.nodes)), strict=True))
    for label, port in ports.items():
        cluster.nodes[label].settings += f'\n[etcd]\nlisten = "{HOST}:{port}"\n{configuration}'
    return ports
