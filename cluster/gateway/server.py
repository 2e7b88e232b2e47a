"""Serving the API with uvicorn, which runs under asyncio and in a thread of its own."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio
import uvicorn

from cluster.config.gateway import Settings
from cluster.gateway.app import make_app
from cluster.gateway.callers import Callers
from cluster.gateway.certificate import Shown
from cluster.gateway.connections import Loop, Places, protocols
from cluster.gateway.nodes import Nodes
from cluster.gateway.service import Service
from cluster.net import descriptors
from cluster.net.network import listen

ALIVE_S: Final = 2
STOP_S: Final = 3
"""So long may requests take to end once the gateway is told to stop; streams end at once."""
COLLECTOR_THRESHOLDS: Final = (10_000, 10, 10)
"""A request leaves hardly a cycle behind. At the interpreter's own pace the search for them takes a
tenth of its time, and more while many are under way."""
MESSAGE_BYTES_MAX: Final = 64 * 1024


async def serve(
    settings: Settings,
    nodes: Nodes,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Callable[[int], None] | None = None,
) -> None:
    """Serve until `stop` is set; raises OSError if the address cannot be had. `alive` is called
    every `ALIVE_S` as long as requests are served, with the number of new faults."""
    reported = 0

    async def notify() -> None:
        nonlocal reported
        if shown is not None:
            shown.renew()
        if alive is not None:
            alive(service.faults - reported)
            reported = service.faults

    limits = settings.limits
    shown = (
        Shown(settings.certificate, settings.key) if settings.certificate and settings.key else None
    )
    with suppress(OSError, ValueError):  # a file for each connection; as many as there may be
        descriptors.raise_limit()
    service = Service(settings, Callers(nodes.client, limits.callers_max))
    http, websocket = protocols(Places(limits, settings.trusted_proxies))
    logging.getLogger("uvicorn.error").setLevel(logging.WARNING)  # it has whole addresses in it
    config = uvicorn.Config(
        make_app(service, nodes), http=http, ws=websocket, lifespan="on", log_config=None,
        access_log=False, server_header=False,
        timeout_keep_alive=limits.idle_ms_max // 1000, timeout_graceful_shutdown=STOP_S,
        ws_max_size=MESSAGE_BYTES_MAX,
        ws_per_message_deflate=False,  # what is small on the wire may be large here
        proxy_headers=bool(settings.trusted_proxies),
        forwarded_allow_ips=list(settings.trusted_proxies),
        callback_notify=notify, timeout_notify=ALIVE_S,
        ssl_certfile=settings.certificate, ssl_keyfile=settings.key,
        ssl_keyfile_password="none",  # else OpenSSL would ask for one on the terminal
        ssl_context_factory=shown.context if shown else None,
    )  # fmt: skip
    server = uvicorn.Server(config)
    listener = await listen(*settings.listen)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_tell_started, server, started)
        nursery.start_soon(_end, stop, server, service)
        await trio.to_thread.run_sync(_run, server, listener)
        nursery.cancel_scope.cancel()


def _run(server: uvicorn.Server, listener: socket.socket) -> None:
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(server.serve([listener]))


async def _end(stop: trio.Event, server: uvicorn.Server, service: Service) -> None:
    await stop.wait()
    service.close()
    server.should_exit = True


async def _tell_started(server: uvicorn.Server, started: Callable[[], None]) -> None:
    while not server.started:  # noqa: ASYNC110 - it has no event for it
        await trio.sleep(0.05)
    started()
