"""Serve the API with uvicorn, which runs under asyncio in its own thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

import trio
import uvicorn

from cluster.config.gateway import Settings
from cluster.gateway.app import make_app
from cluster.gateway.callers import Callers
from cluster.gateway.certificate import ReloadingCertificate
from cluster.gateway.connections import ConnectionSlots, protocols
from cluster.gateway.lifespan import HEARTBEAT_S, STOP_TIMEOUT_S, run_loop
from cluster.gateway.nodes import Nodes
from cluster.gateway.service import Service
from cluster.net.network import listen
from cluster.security.reloading import Reloader

MESSAGE_BYTES_MAX: Final = 64 * 1024


async def serve(
    settings: Settings,
    nodes: Nodes,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Callable[[int], None] | None = None,
    node_files: Reloader[Any] | None = None,
) -> None:
    """Serve until `stop` is set. Raise OSError if the address cannot be bound.

    While the server runs, `alive` is called every `HEARTBEAT_S` with the number of new faults.
    `node_files` is given if the certificate in `settings` is a node's.
    """
    reported = 0

    async def notify() -> None:
        nonlocal reported
        if certificate is not None:
            certificate.reload_if_changed()
        if alive is not None:
            alive(service.faults - reported)
            reported = service.faults

    limits = settings.limits
    certificate = (
        ReloadingCertificate(settings.certificate, settings.key, node_files)
        if settings.certificate and settings.key
        else None
    )
    service = Service(settings, Callers(nodes.client, limits.callers_max, limits.tickets_max))
    http, websocket = protocols(ConnectionSlots(limits, settings.trusted_proxies))
    logging.getLogger("uvicorn.error").setLevel(logging.WARNING)  # its info lines contain full URLs
    config = uvicorn.Config(
        make_app(service, nodes), http=http, ws=websocket, lifespan="on", log_config=None,
        access_log=False, server_header=False,
        timeout_keep_alive=limits.idle_ms_max // 1000, timeout_graceful_shutdown=STOP_TIMEOUT_S,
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
        await trio.to_thread.run_sync(run_loop, lambda: server.serve([listener]))
        nursery.cancel_scope.cancel()


async def _shut_down_on_stop(stop: trio.Event, server: uvicorn.Server, service: Service) -> None:
    await stop.wait()
    service.close()
    server.should_exit = True


async def _report_started(server: uvicorn.Server, started: Callable[[], None]) -> None:
    while not server.started:  # noqa: ASYNC110 - it has no event for it
        await trio.sleep(0.05)
    started()
