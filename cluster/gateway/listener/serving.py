"""Run an application with uvicorn. The HTTP API and the etcd port both use this.

A gateway process has two event loops:

- The main thread runs trio. In `run_server`, it binds the port and waits for the signal to stop.
- A second thread runs uvicorn under asyncio, and serves all requests.

The clients of the cluster need trio too. `hosting_clients` runs them in the second thread, with
trio as a guest of the asyncio loop, so that a request never switches threads.
"""

import asyncio
import gc
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio
import uvicorn
from starlette.types import ASGIApp

from cluster.core.net import descriptors
from cluster.core.net.network import listen
from cluster.core.node.refusals import Limit
from cluster.core.system.findings import Finding
from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.service import Service
from cluster.gateway.backend.trio_guest import guest
from cluster.gateway.listener.certificate import ReloadingCertificate
from cluster.gateway.listener.connections import Loop

type Heartbeat = Callable[[int, list[Finding]], None]
"""Takes the number of new faults, and the limits that were reached recently."""

HEARTBEAT_S: Final = 2
STOP_TIMEOUT_S: Final = 3
"""How long requests may take to finish at shutdown. Streams end at once."""
COLLECTOR_THRESHOLDS: Final = (10_000, 10, 10)
"""Requests create few reference cycles.

With the default thresholds, garbage collection takes a tenth of a request's time, and more under
load.
"""
MESSAGE_BYTES_MAX: Final = 64 * 1024  # the largest WebSocket message from a client


@asynccontextmanager
async def hosting_clients(service: Service, nodes: Nodes) -> AsyncIterator[None]:
    """Host the callers' clients on the running loop, and close them at the end."""
    service.started()
    loop = asyncio.get_running_loop()
    nodes.on_changed = lambda: loop.call_soon_threadsafe(service.callers.renew)
    cleanup = asyncio.create_task(service.callers.run_cleanup())
    # `nodes` starts each new client through the function that `guest` yields.
    async with guest() as nodes.host:
        try:
            yield
        finally:
            cleanup.cancel()
            await service.callers.aclose()


async def run_server(
    service: Service,
    app: ASGIApp,
    protocols: tuple[type[asyncio.Protocol], type[asyncio.Protocol]],
    certificate: ReloadingCertificate | None,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Heartbeat | None,
) -> None:
    """Serve until `stop` is set. Raise OSError if the address cannot be bound.

    While the server runs, `alive` is called every `HEARTBEAT_S`.
    """
    settings, reported = service.settings, 0

    def send_heartbeat() -> None:
        nonlocal reported
        if alive is not None:
            alive(service.faults - reported, [*service.refusals.findings()])
            reported = service.faults

    async def notify() -> None:
        if certificate is not None:
            certificate.reload_if_changed()
        # Connections that are still in their TLS handshake can use up all file descriptors. libuv
        # then drops new ones without an error, so this check reports it.
        if descriptors.are_scarce(0):
            service.refusals.record(Limit.of_descriptors())
        send_heartbeat()

    service.send_heartbeat = send_heartbeat
    logging.getLogger("uvicorn.error").setLevel(logging.WARNING)  # its info lines contain full URLs
    http_protocol, websocket_protocol = protocols
    config = uvicorn.Config(
        app, http=http_protocol, ws=websocket_protocol, lifespan="on", log_config=None,
        access_log=False, server_header=False,
        timeout_keep_alive=settings.limits.idle_ms_max // 1000,
        timeout_graceful_shutdown=STOP_TIMEOUT_S,
        ws_max_size=MESSAGE_BYTES_MAX,
        ws_per_message_deflate=False,  # a small message could inflate to a large one
        proxy_headers=bool(settings.trusted_proxies),
        forwarded_allow_ips=list(settings.trusted_proxies),
        callback_notify=notify, timeout_notify=HEARTBEAT_S,
        ssl_certfile=settings.certificate, ssl_keyfile=settings.key,
        ssl_keyfile_password="none",  # else OpenSSL would ask for one on the terminal
        ssl_context_factory=certificate.context if certificate else None,
    )  # fmt: skip
    server = uvicorn.Server(config)
    listener = await listen(*settings.listen)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_report_started, server, started)
        nursery.start_soon(_shut_down_on_stop, stop, server, service)
        await trio.to_thread.run_sync(_run, server, listener)
        nursery.cancel_scope.cancel()


def _run(server: uvicorn.Server, listener: socket.socket) -> None:
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(server.serve([listener]))


async def _shut_down_on_stop(stop: trio.Event, server: uvicorn.Server, service: Service) -> None:
    await stop.wait()
    service.close()
    server.should_exit = True


async def _report_started(server: uvicorn.Server, started: Callable[[], None]) -> None:
    while not server.started:  # noqa: ASYNC110 - it has no event for it
        await trio.sleep(0.05)
    started()
