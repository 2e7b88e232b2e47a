"""An etcd port with TLS, its client certificates, and calls that check access to it."""

import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from cluster.core.security.certs import issue
from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.grpc_client import GrpcClient, framed
from tests.harness.etcd.ports import JsonClient, add_etcd_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula.net.identity import HolderKind

OK = 0, ""
WATCH = framed(pb.WatchRequest(create_request={"key": b"app/k"}))


def certificate(folder: Path, name: str) -> tuple[Path, Path]:
    issue(folder, name, kind=HolderKind.CLIENT, hosts=(), days=1, now=datetime.now(UTC))
    return folder / f"{name}.crt", folder / f"{name}.key"


def context(ca: Path, *files: Path, protocol: str = "h2") -> ssl.SSLContext:
    """Return a context like that of etcd 3.4's clients, which stop at TLS 1.2."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.maximum_version = ssl.TLSVersion.TLSv1_2
    made.load_verify_locations(ca)
    made.set_alpn_protocols([protocol])
    if files:
        made.load_cert_chain(*files)
    return made


def put(client: GrpcClient, key: bytes = b"app/k", **metadata: str) -> tuple[int, str]:
    return client.error("KV/Put", pb.PutRequest(key=key), **metadata)


def watch(client: GrpcClient, **metadata: str) -> int:
    stream = client.open("Watch/Watch", **metadata)
    client.send(stream, WATCH)
    assert client.receive(stream, pb.WatchResponse).created
    return stream


@asynccontextmanager
async def tls_node(
    folder: Path, settings: str = ""
) -> AsyncIterator[tuple[RealCluster, int, Path]]:
    """Run one node with TLS, and yield it with its etcd port and its CA certificate."""
    cluster = RealCluster(folder, ["a"], tls=True)
    port, ca = add_etcd_ports(cluster, settings)["a"], folder / "certificates" / "ca.crt"
    async with cluster:
        await eventually(JsonClient(port, context(ca, protocol="http/1.1")).is_healthy)
        yield cluster, port, ca


async def eventually(check: Callable[[], Any]) -> None:
    await trio.to_thread.run_sync(until_sync, check)
