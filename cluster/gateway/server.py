"""Serve the HTTP API."""

from collections.abc import Callable
from typing import Any

import trio

from cluster.core.config.gateway import Settings
from cluster.gateway.app import make_app
from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.service import Service
from cluster.gateway.listener.certificate import ReloadingCertificate
from cluster.gateway.listener.connections import ConnectionSlots, protocols
from cluster.gateway.listener.serving import Heartbeat, run_server
from tremula.net.reloading import Reloader


async def serve(
    settings: Settings,
    nodes: Nodes,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Heartbeat | None = None,
    node_files: Reloader[Any] | None = None,
) -> None:
    """See `run_server`. `node_files` is given if the certificate in `settings` is a node's."""
    certificate = (
        ReloadingCertificate((settings.certificate, settings.key), node_files)
        if settings.certificate and settings.key
        else None
    )
    service = Service(settings, nodes)
    classes = protocols(ConnectionSlots(service))
    await run_server(service, make_app(service, nodes), classes, certificate, started, stop, alive)
