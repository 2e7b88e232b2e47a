"""Split the bytes of a connection into requests, and keep responses in the order of the requests.

This corrects uvicorn's httptools protocol where it loses or mixes up data (docs/adr/0029): it drops
the body of a request that offers an upgrade, merges trailers into the headers, and reports a parse
error ahead of the responses to earlier requests. It also has no limits for request heads or for
pipelining.

A *head* is a request line with its headers. uvicorn calls a request with its response a *cycle*,
and keeps in `pipeline` those that wait for an earlier response. Parsing pauses while any waits.
Every refusal ends in `_finish`, which sends it after the earlier responses and then closes.
"""

import asyncio
from collections.abc import Sized
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final

import httptools
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import (
    STATUS_LINE,
    HttpToolsProtocol,
    RequestResponseCycle,
)

from cluster.core.config.gateway_limits import GatewayLimits
from cluster.gateway.protocol.headers import BODY_HEADERS, COMPLETE, ENDS_AT_EOF, TRAILERS
from cluster.gateway.protocol.problems import problem
from cluster.gateway.requests.route_call import STREAM_PATH

PARSE_BYTES_MAX: Final = 16 * 1024
"""Bytes parsed between two checks of the limits. They hold at most some 900 pipelined requests."""
LINGER_S: Final = 2.0
"""How long input is discarded after a refusal. Closing a socket with unread input resets the
connection, and the client would never see the response."""


def closing_response(status: HTTPStatus, detail: str, *headers: bytes) -> bytes:
    """Encode a problem response that ends its connection."""
    response = problem(status, detail, {"Connection": "close"})
    lines = [*(b"%b: %b" % each for each in response.raw_headers), *headers, b"", response.body]
    return STATUS_LINE[status] + b"\r\n".join(lines)


class _PipelineFlow(FlowControl):
    """Flow control that reads nothing more while parsed requests wait for their turn."""

    def __init__(self, transport: asyncio.Transport, pipeline: Sized) -> None:
        super().__init__(transport)
        self._pipeline = pipeline

    def resume_reading(self) -> None:
        if self.read_paused and not self._pipeline:
            super().resume_reading()


class FramedProtocol(HttpToolsProtocol):
    """HTTP/1.1 on one connection."""

    limits: GatewayLimits
    cycle: RequestResponseCycle | None  # type: ignore[assignment]  # of the last parsed head
    _running: RequestResponseCycle | None = None  # the last one whose handler was started
    _unparsed = b""  # held back while requests wait in the pipeline
    _overhead_bytes = 0  # parsed since the last complete head or piece of a body
    _final_response: bytes | None = None  # once set, nothing more is parsed
    _is_eof = False
    _keep_alive_after_body = False  # of a request that expects 100 Continue
    _timer: asyncio.TimerHandle | None = None  # for a head to arrive, or for lingering to end

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = _PipelineFlow(transport, self.pipeline)
        self._start_head_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_timer()
        self._unset_keepalive_if_required()
        if self._running is not None and not self._running.response_complete:
            _disconnect(self._running)  # uvicorn notifies only the last request of a pipeline
        super().connection_lost(exc)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Respond to the complete requests of a client that has closed its half of the connection.

        Return whether the connection stays open. A stream ends, because its reader is gone.
        """
        self._is_eof = True
        scope: Any = self._running.scope if self._running else {}
        if self.scheme != "http" or scope.get("path") == STREAM_PATH or ENDS_AT_EOF in scope:
            return False
        if self._is_in_head() or self._is_in_body():
            self._refuse(HTTPStatus.BAD_REQUEST, "the connection ended inside the request")
        self._finish(b"")
        return True

    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        """Parse requests until the data ends or a request has to wait for an earlier one.

        Hot path.
        """
        if self._final_response is not None or self.transport.is_closing():
            return
        self._unset_keepalive_if_required()
        data, start = self._unparsed + data, 0
        while start < len(data) and not self.pipeline:
            piece = data[start : start + PARSE_BYTES_MAX]
            self._overhead_bytes += len(piece)
            try:
                self.parser.feed_data(piece)
                start += len(piece)
            except httptools.HttpParserUpgrade as upgrade:
                if self._is_websocket_handshake():
                    return self.handle_websocket_upgrade()
                data, start = self._decline_upgrade() + data[start + upgrade.args[0] :], 0
            except httptools.HttpParserError as error:
                reason = error.__context__ or error  # what a callback raised
                return self._refuse(HTTPStatus.BAD_REQUEST, f"invalid HTTP request: {reason}")
            if self._overhead_bytes > self.limits.head_bytes_max:
                detail = f"the request line and headers exceed {self.limits.head_bytes_max} bytes"
                return self._refuse(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, detail)
        self._unparsed = data[start:]
        if self._is_in_head():
            if self._timer is None and not self.pipeline:
                self._start_head_timer()
        elif self.cycle is not None and self.cycle.response_complete:
            # The rest of a refused request was discarded, and the connection is idle again.
            self.timeout_keep_alive_task = self.loop.call_later(
                self.timeout_keep_alive, self.timeout_keep_alive_handler
            )

    def on_headers_complete(self) -> None:
        """Start or queue the request whose head the parser has just read.

        Later header fields are collected separately, as trailers.
        """
        self._overhead_bytes = 0
        self._cancel_timer()
        if b"#" in self.url or self.parser.get_method() == b"CONNECT":
            raise ValueError("expected a path and a query as the request target")
        if self.parser.should_upgrade():
            return  # the parser stops here, and `data_received` decides
        # uvicorn refuses HTTP/1.1 without a Host, which incoming webhooks do not need.
        lacks_host = all(name != b"host" for name, _ in self.headers)
        if lacks_host:
            self.headers.append((b"host", b""))
        super().on_headers_complete()
        if lacks_host:
            self.headers.pop()
        self.headers = self.scope[TRAILERS] = []  # type: ignore[typeddict-unknown-key]
        cycle = self.cycle
        assert cycle is not None
        if self.expect_100_continue:
            # If the request is refused early, the client may or may not send its body.
            self._keep_alive_after_body, cycle.keep_alive = cycle.keep_alive, False
        # uvicorn closes the transport after this response. Route that through `_close`.
        if not cycle.keep_alive:
            cycle.transport = SimpleNamespace(  # type: ignore[assignment]
                write=self.transport.write, is_closing=self.transport.is_closing, close=self._close
            )

    def on_body(self, body: bytes) -> None:
        self._overhead_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Mark the request as complete: the parser has read its whole body."""
        if self.parser.should_upgrade():
            return
        super().on_message_complete()
        self._overhead_bytes = 0
        self.scope[COMPLETE] = True  # type: ignore[typeddict-unknown-key]
        if self._keep_alive_after_body and self.cycle is not None:
            self.cycle.keep_alive, self._keep_alive_after_body = True, False

    def on_response_complete(self) -> None:
        """After a response, send a pending refusal, or continue with the input that was held."""
        was_paused = bool(self.pipeline)
        super().on_response_complete()
        if self._final_response is not None:
            self._finish(b"")
        elif was_paused and not self.pipeline and not self.transport.is_closing():
            self.flow.resume_reading()
            self.data_received(b"")

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._running = cycle
        super()._start_asgi_task(cycle, app)

    def _is_websocket_handshake(self) -> bool:
        """Return whether the upgrade offer that was just parsed is one to accept."""
        self.scope["method"] = self.parser.get_method().decode()
        return (
            self._should_upgrade()
            and self.scope["method"] == "GET"
            and self.url.partition(b"?")[0] == STREAM_PATH.encode()
            and not any(name in BODY_HEADERS and value != b"0" for name, value in self.headers)
            and not self._is_responding()
        )

    def _decline_upgrade(self) -> bytes:
        """Return the last head without its upgrade offer, to be parsed again (RFC 9110, 7.8).

        The parser has skipped the body and may consider the connection closed, so it is replaced.
        """
        version = self.parser.get_http_version().encode()
        lines = [b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, version)]
        lines += [b"%b: %b" % each for each in self.headers if each[0] != b"upgrade"]
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn does
        return b"\r\n".join([*lines, b"", b""])

    def _is_in_head(self) -> bool:
        """Check whether a head has begun but not ended: its scope has no cycle yet."""
        return self.scope is not (None if self.cycle is None else self.cycle.scope)

    def _is_in_body(self) -> bool:
        return self.cycle is not None and COMPLETE not in self.cycle.scope

    def _is_responding(self) -> bool:
        running = self._running
        return running is not None and not (running.response_complete or running.disconnected)

    def _start_head_timer(self) -> None:
        self._timer = self.loop.call_later(self.limits.head_ms_max / 1000, self._head_timed_out)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _head_timed_out(self) -> None:
        if self._is_in_head():
            detail = f"the request head did not arrive within {self.limits.head_ms_max} ms"
            self._refuse(HTTPStatus.REQUEST_TIMEOUT, detail)
        else:
            self.transport.close()

    def _refuse(self, status: HTTPStatus, detail: str) -> None:
        """Refuse the request that is being parsed. Its handler never gets a complete body."""
        if self._final_response is not None:
            return
        response = closing_response(status, detail)
        if self.cycle is not None and self._is_in_body():
            if self.cycle.response_started:
                response = b""
            elif self.pipeline:
                self.pipeline.popleft()
            else:
                _disconnect(self.cycle)
        self._finish(response)

    def _close(self) -> None:
        """Close after a response, but linger first if the client may still be sending its body."""
        running = self._running
        if running is not None and running.response_complete and COMPLETE not in running.scope:
            self._final_response = b""  # `on_response_complete` follows
        else:
            self.transport.close()

    def _finish(self, response: bytes) -> None:
        """Stop parsing. After the responses to earlier requests, send `response` and close."""
        self._cancel_timer()
        self._final_response = self._final_response or response
        if self._is_responding() or self.transport.is_closing():
            return
        self.transport.write(self._final_response)
        self._final_response = b""
        if self._is_eof:
            return self.transport.close()
        if self.transport.can_write_eof():
            self.transport.write_eof()
        self.flow.resume_reading()
        self._timer = self.loop.call_later(LINGER_S, self.transport.close)


def _disconnect(cycle: RequestResponseCycle) -> None:
    cycle.disconnected, cycle.waiting_for_100_continue = True, False
    cycle.message_event.set()
