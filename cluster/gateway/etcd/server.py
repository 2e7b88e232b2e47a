"""Serve the etcd port: uvicorn accepts each connection, and hands over those that speak HTTP/2.

One port serves both gRPC (HTTP/2) and JSON (usually HTTP/1.1). `_SharedConnection` extends the
gateway's HTTP/1.1 connection, and checks the first bytes. If they are HTTP/2's preface, it passes
all further callbacks of `asyncio.Protocol` to an `Http2Connection`. Both protocols end in the same
`Application`, which knows each connection's client as a `Peer`.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio
from jh2.errors import ErrorCodes
from jh2.hyperframe.frame import GoAwayFrame, SettingsFrame

from cluster.core.config.etcd import EtcdSettings
from cluster.features.etcd.view import ClusterView
from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.service import Service
from cluster.gateway.etcd import errors
from cluster.gateway.etcd.app import PEER, Application
from cluster.gateway.etcd.call import Peer
from cluster.gateway.etcd.http2 import Http2Connection
from cluster.gateway.listener.certificate import ReloadingCertificate
from cluster.gateway.listener.connections import (
    RETRY_AFTER_S,
    TOO_MANY,
    ConnectionSlots,
    GatewayConnection,
    protocols,
)
from cluster.gateway.listener.serving import Heartbeat, run_server
from tremula.net.channel import enable_keepalive
from tremula.net.identity import key_id_of
from tremula.net.reloading import Reloader
from tremula.net.tls import server_context, subject_of

_PREFACE: Final = b"PRI "  # how HTTP/2 begins (RFC 9113, section 3.4)
_REFUSED: Final = GoAwayFrame(0, 0, ErrorCodes.ENHANCE_YOUR_CALM, TOO_MANY.encode())


async def serve(
    settings: EtcdSettings,
    nodes: Nodes,
    view: ClusterView,
    started: Callable[[], None],
    stop: trio.Event,
    alive: Heartbeat,
    node_files: Reloader[Any] | None,
) -> None:
    """Serve until `stop` is set. Call `started` once the port is open, and `alive` regularly."""
    service = Service(settings, nodes, "etcd port")
    app = Application(service, nodes, view)
    certificate = None
    if settings.certificate and settings.key:
        files = (settings.client_ca, settings.certificate, settings.key)
        load = partial(_load_context, *files, app, set())
        certificate = ReloadingCertificate([*filter(None, files)], node_files, load)
    # uvicorn creates the connections, so the application reaches them as a class attribute.
    base = type("Etcd", (_SharedConnection,), {"application": app})
    classes = protocols(ConnectionSlots(service), base)
    await run_server(service, app, classes, certificate, started, stop, alive)


def _load_context(
    client_ca: Path | None, certificate: Path, key: Path, app: Application, trusted: set[bytes]
) -> ssl.SSLContext:
    """Load the TLS files. `trusted` has the CAs of the previous load, and is updated.

    If one of them is gone, clients with certificates are disconnected, so that they verify again.
    """
    context = server_context(client_ca or certificate, certificate, key, for_probes=True)
    context.minimum_version = ssl.TLSVersion.TLSv1_2  # the most that etcd's clients offer until 3.4
    context.options |= ssl.OP_NO_TICKET
    context.set_alpn_protocols(["h2", "http/1.1"])
    if client_ca is None:
        context.verify_mode = ssl.CERT_NONE
    authorities = {*context.get_ca_certs(binary_form=True)}
    if not trusted <= authorities:
        for peer in [*app.peers]:
            if peer.certificate is not None:
                peer.disconnect()
    trusted.clear()
    trusted |= authorities
    return context


class _SharedConnection(GatewayConnection):
    """A connection that speaks HTTP/1.1, unless its first bytes are those of HTTP/2."""

    application: Application
    _first_bytes: bytes | None = b""  # None once the protocol is known
    _http2: Http2Connection | None = None
    _refusal: bytes | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        # gRPC connections and watches may be idle forever, so only TCP can find a dead client.
        with suppress(OSError):  # the client may be gone already
            enable_keepalive(transport.get_extra_info("socket"))
        tls, certificate = transport.get_extra_info("ssl_object"), None
        if tls is not None and (subject := subject_of(tls.getpeercert())) is not None:
            certificate = subject.name, key_id_of(tls.getpeercert(binary_form=True))
        self._raw = transport
        self._peer = Peer(self.client[0] if self.client else "", certificate, transport.abort)
        self.app_state = {PEER: self._peer}
        self.application.peers.add(self._peer)

    def on_refused(self, response: bytes) -> None:
        """Wait for the first bytes, which show in which protocol to respond."""
        self._refusal = response

    def connection_lost(self, exc: Exception | None) -> None:
        self.application.peers.discard(self._peer)
        self._peer.end_streams(errors.STOPPED)
        if self._http2 is not None:
            self._http2.connection_lost()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        """Choose the protocol by the first bytes, and pass all data on to it. Hot path."""
        if self._first_bytes is not None and not self.transport.is_closing():
            data = self._first_bytes = self._first_bytes + data
            if len(data) < len(_PREFACE):
                return
            self._first_bytes = None
            if data.startswith(_PREFACE):
                self._cancel_timer()
                if self._refusal:  # delayed, because gRPC clients reconnect at once after GOAWAY
                    frames = SettingsFrame().serialize() + _REFUSED.serialize()
                    self._timer = self.loop.call_later(RETRY_AFTER_S, self._finish, frames)
                else:
                    start = partial(self.application.start_http2, self._peer)
                    self._http2 = Http2Connection(self._raw, self.limits, start)
            elif self._refusal:
                self._finish(self._refusal)
        if self._http2 is not None:
            self._http2.data_received(data)
        elif not self._refusal:
            super().data_received(data)

    def eof_received(self) -> bool:  # type: ignore[override]
        return self._http2 is None and super().eof_received()

    def pause_writing(self) -> None:
        if self._http2 is None:
            return super().pause_writing()
        self._http2.pause_writing()

    def resume_writing(self) -> None:
        if self._http2 is None:
            return super().resume_writing()
        self._http2.resume_writing()

    def shutdown(self) -> None:
        """Close the connection once its calls have ended."""
        self._peer.end_streams(errors.STOPPED)
        if self._http2 is None:
            return super().shutdown()
        self._http2.shutdown()
