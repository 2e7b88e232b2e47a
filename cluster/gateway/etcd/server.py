"""Serve the etcd port with h2corn, whose Rust core handles TLS, HTTP/1.1 and HTTP/2 (ADR 0051).

An h2corn server cannot change its certificates. When the files change, a new server takes over the
listening socket, and the old one keeps its open streams until they end.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import h2corn
import trio

from cluster.config.etcd import EtcdSettings
from cluster.gateway.callers import Callers
from cluster.gateway.etcd import errors
from cluster.gateway.etcd.app import Application
from cluster.gateway.etcd.exchanges import MESSAGE_BYTES_MAX
from cluster.gateway.etcd.view import ClusterView
from cluster.gateway.lifespan import HEARTBEAT_S, STOP_TIMEOUT_S, hosting_clients, run_loop
from cluster.gateway.nodes import Nodes
from cluster.gateway.service import Service
from cluster.net.network import HANDSHAKE_TIMEOUT_S, listen
from cluster.security.identity import CertificateError
from cluster.security.reloading import Reloader
from cluster.security.tls import server_context

log: Final = logging.getLogger("tremula.tls")
CALLS_MAX: Final = 16_384
"""Calls and streams in progress."""
CONNECTION_CALLS_MAX: Final = 4_096
"""Calls and streams on one connection. A gRPC client waits for a free slot."""
DRAIN_S_MAX: Final = 366 * 86_400
"""How long streams may outlive their certificate: in effect, for as long as they like."""


async def serve(
    settings: EtcdSettings,
    nodes: Nodes,
    view: ClusterView,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Callable[[int], None],
    node_files: Reloader[Any] | None,
) -> None:
    """Serve until `stop` is set. The arguments are those of `cluster.gateway.server.serve`."""
    limits = settings.limits
    service = Service(settings, Callers(nodes.client, limits.callers_max, limits.tickets_max))
    port = _Port(settings, service, view, await listen(*settings.listen), node_files)

    async def run() -> None:
        async with hosting_clients(service, nodes):
            if not stop.is_set():  # from now on, `service.close` works
                await port.run(started, alive)

    async def close_on_stop() -> None:
        await stop.wait()
        service.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(close_on_stop)
        await trio.to_thread.run_sync(run_loop, run)
        nursery.cancel_scope.cancel()


class _Port:
    """The listening socket, and the servers that have used it."""

    def __init__(
        self,
        settings: EtcdSettings,
        service: Service,
        view: ClusterView,
        listener: socket.socket,
        node_files: Reloader[Any] | None,
    ) -> None:
        self._settings = settings
        self._service = service
        self._view = view
        self._listener = listener
        self._node_files = node_files
        paths = (settings.client_ca, settings.certificate, settings.key)
        self._files = Reloader([*filter(None, paths)], self._check_files)
        self._servers: dict[asyncio.Task[None], tuple[h2corn.Server, Application, set[str]]] = {}

    async def run(self, started: Callable[[], None], alive: Callable[[int], None]) -> None:
        """Serve until the service closes. Raises CertificateError if the first files are bad."""
        loop, service = asyncio.get_running_loop(), self._service
        self._view.on_leaderless = lambda: loop.call_soon_threadsafe(self._end, errors.NO_LEADER)
        authorities, reported = self._files.value, 0
        await self._start_server(authorities)
        started()
        while not service.closing.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(service.closing.wait(), HEARTBEAT_S)
            alive(service.faults - reported)
            reported = service.faults
            if self._files.current() is not authorities:
                authorities = self._files.value
                try:
                    await self._start_server(authorities)
                except CertificateError as error:
                    log.error("keeping the previous certificates: %s", error)
        self._listener.close()
        for server, _, _ in self._servers.values():
            server.shutdown()
        self._end(errors.STOPPED)
        await asyncio.wait(self._servers, timeout=STOP_TIMEOUT_S)

    def _end(self, reason: tuple[errors.Code, str]) -> None:
        for _, application, _ in self._servers.values():
            application.end_streams(reason)

    def _check_files(self, _: object) -> set[str]:
        """Check the TLS files, and return the CAs that clients' certificates must lead to."""
        settings = self._settings
        if self._node_files is not None:
            self._node_files.current()
            if (problem := self._node_files.problem) is not None:
                raise OSError(problem)
        if settings.certificate is None or settings.key is None:
            return set()
        ca = settings.client_ca or settings.certificate
        context = server_context(ca, settings.certificate, settings.key)
        return {each.hex() for each in context.get_ca_certs(True)} if settings.client_ca else set()

    async def _start_server(self, authorities: set[str]) -> None:
        """Start a server with the current files, and retire the previous ones."""
        application = Application(self._service, self._view)
        descriptor = os.dup(self._listener.fileno())  # the server closes it
        server = h2corn.Server(application, server_config(self._settings, descriptor))
        task = asyncio.create_task(server.serve())
        try:
            await server.wait_started()
        except (ValueError, OSError) as error:
            await asyncio.gather(task, return_exceptions=True)
            if self._settings.certificate is None:
                raise
            raise CertificateError(self._settings.certificate, f"cannot be used: {error}") from None
        for previous, its_application, its_authorities in self._servers.values():
            previous.shutdown()
            if its_authorities - authorities:  # their clients may no longer be trusted
                its_application.end_streams(errors.STOPPED)
        self._servers[task] = server, application, authorities
        task.add_done_callback(self._servers.pop)


def server_config(settings: EtcdSettings, descriptor: int) -> h2corn.Config:
    """Return h2corn's settings for a listening socket."""
    limits = settings.limits
    return h2corn.Config(
        bind=(f"fd://{descriptor}",), grpc=True, lifespan="off", runtime_threads=1,
        access_log=False, log_format="json", date_header=False,
        certfile=settings.certificate, keyfile=settings.key, ca_certs=settings.client_ca,
        cert_reqs="optional" if settings.client_ca else "none",
        limit_connections=limits.connections_max, limit_concurrency=CALLS_MAX,
        max_concurrent_streams=CONNECTION_CALLS_MAX, max_request_body_size=0,
        limit_request_head_size=limits.head_bytes_max,
        h2_max_header_list_size=limits.head_bytes_max,
        h2_max_header_block_size=limits.head_bytes_max,
        h2_initial_stream_window_size=MESSAGE_BYTES_MAX // 2,
        h2_initial_connection_window_size=MESSAGE_BYTES_MAX,
        timeout_handshake=HANDSHAKE_TIMEOUT_S, timeout_request_header=limits.head_ms_max / 1000,
        timeout_keep_alive=limits.idle_ms_max / 1000, timeout_graceful_shutdown=DRAIN_S_MAX,
        timeout_request_body_idle=0,  # a JSON watch may keep its input open
    )  # fmt: skip
