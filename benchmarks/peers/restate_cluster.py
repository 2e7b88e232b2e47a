"""Start Restate's servers, and the service of restate_totals.py."""

import json
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import httpx
import trio

from benchmarks.peers.peer_cluster import HOST, free_ports
from tests.harness.cleanup import kill_at_exit
from tests.harness.waiting import until_sync

SETTLE_S = 10  # for the servers to replicate their metadata and to share the partitions


class RestateCluster(NamedTuple):
    ingress: str  # the URL of the last server
    servers: list[int]  # process ids, for `signal_program`
    services: list[int]


def signal_program(pid: int, number: int) -> None:
    """Signal a whole process group: npm's `restate-server` runs the server as its child."""
    with suppress(ProcessLookupError):
        os.killpg(pid, number)


@contextmanager
def _running(command: Sequence[str], variables: Mapping[str, str], folder: Path) -> Iterator[int]:
    with (
        (folder / "restate.log").open("a") as log,
        subprocess.Popen(
            command, env={**os.environ, **variables}, stdout=log, stderr=log, start_new_session=True
        ) as process,
    ):
        kill_at_exit(process.pid)
        try:
            yield process.pid
        finally:
            signal_program(process.pid, signal.SIGKILL)


def start_server(
    stack: ExitStack, server: str, folder: Path, ports: Sequence[int], **variables: str
) -> int:
    """`ports` are those for peers, the ingress and the administration. Return the process id."""
    node, ingress, admin = (f"{HOST}:{port}" for port in ports)
    variables |= {
        "DO_NOT_TRACK": "1",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_BIND_ADDRESS": node,
        "RESTATE_ADVERTISED_ADDRESS": f"http://{node}",
        "RESTATE_INGRESS__BIND_ADDRESS": ingress,
        "RESTATE_ADMIN__BIND_ADDRESS": admin,
        "RUST_LOG": "warn",
    }
    return stack.enter_context(_running([server, "--base-dir", str(folder)], variables, folder))


def start_service(stack: ExitStack, python: str, folder: Path, port: int) -> int:
    settings = folder / f"hypercorn-{port}.toml"
    settings.write_text("h2_max_concurrent_streams = 2000\nkeep_alive_max_requests = 1000000000\n")
    application = f"{Path(__file__).parent / 'restate_totals.py'}:app"
    options = "-c", str(settings), "-w", "0", "-k", "uvloop", "-b", f"{HOST}:{port}"
    return stack.enter_context(
        _running([python, "-m", "hypercorn", *options, application], {}, folder)
    )


def deploy(ports: Sequence[int], service_port: int) -> str:
    """Register the service with a server, and return the URL of its ingress once that serves."""
    _, ingress, admin, service = (f"http://{HOST}:{port}" for port in (*ports, service_port))

    def is_serving() -> bool:
        with suppress(httpx.TransportError):
            httpx.post(f"{admin}/deployments", json={"uri": service})
            return httpx.post(f"{ingress}/totals/first/add", json=0).is_success
        return False

    until_sync(is_serving, "Restate serves")
    return ingress


@asynccontextmanager
async def restate_cluster(server: str, python: str, folder: Path) -> AsyncIterator[RestateCluster]:
    """Run three servers, and two services behind a proxy."""
    proxy, *ports = free_ports(12)
    nodes = [ports[0:3], ports[3:6], ports[6:9]]
    peers = json.dumps([f"http://{HOST}:{each[0]}" for each in nodes])
    with ExitStack() as stack:
        servers = [
            start_server(
                stack,
                server,
                folder,
                each,
                RESTATE_NODE_NAME=f"n{number}",
                RESTATE_AUTO_PROVISION=json.dumps(number == 0),
                RESTATE_DEFAULT_REPLICATION="2",
                RESTATE_METADATA_CLIENT__ADDRESSES=peers,
            )
            for number, each in enumerate(nodes)
        ]
        services = [start_service(stack, python, folder, port) for port in ports[9:]]
        async with trio.open_nursery() as nursery:
            forward = partial(_forward, cycle(ports[9:]))
            await nursery.start(partial(trio.serve_tcp, forward, proxy, host=HOST))
            ingress = await trio.to_thread.run_sync(deploy, nodes[-1], proxy)
            await trio.sleep(SETTLE_S)
            yield RestateCluster(ingress, servers, services)
            nursery.cancel_scope.cancel()


async def _forward(ports: Iterator[int], client: trio.SocketStream) -> None:
    """Pass a connection to the next service that accepts it."""

    async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await target.send_all(data)
        nursery.cancel_scope.cancel()

    for port in islice(ports, 2):
        with suppress(OSError):
            async with (
                await trio.open_tcp_stream(HOST, port) as service,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(copy, client, service)
                nursery.start_soon(copy, service, client)
            return
