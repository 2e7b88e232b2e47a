"""What all requests to a gateway share."""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import Final

from starlette.requests import HTTPConnection
from starlette.types import Scope

from cluster.config.gateway import Settings
from cluster.errors import Overloaded, TremulaError, Unauthorized
from cluster.gateway.callers import NOBODY, Callers, Visit, token_of
from cluster.gateway.rate_limiter import Crowd

log: Final = logging.getLogger("tremula.http")
PROBE_S: Final = 0.8
"""Kubernetes gives a probe a second."""


class Service:
    """One gateway."""

    def __init__(self, settings: Settings, callers: Callers) -> None:
        self.settings = settings
        self._demands_token = settings.demands_token  # it takes addresses apart
        self.callers = callers
        self.crowd = Crowd(settings.limits)
        self.closing = asyncio.Event()  # the gateway stops: streams end first
        self.faults = 0  # requests and streams that failed because of a bug in the gateway
        # Decodes large bodies. One thread, because each takes the GIL away from the event loop.
        self.decoder = ThreadPoolExecutor(1, "decoder")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._body_bytes = 0  # that are held
        self._look: tuple[float, asyncio.Task[str | None]] | None = None

    def started(self) -> None:
        """The loop runs, in which all of this happens."""
        self._loop = asyncio.get_running_loop()

    def close(self) -> None:
        """End all streams; may be called in any thread."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self.closing.set)

    def caller(self, asked: HTTPConnection) -> Visit:
        """The client of whoever asks, until all is told; raises Unauthorized or Overloaded."""
        token = token_of(asked)
        if not token and self._demands_token:
            raise Unauthorized("a token is needed: Authorization: Bearer TOKEN")
        if not token:
            return self.callers.caller(token)
        if not self.callers.knows(token):
            self.crowd.check_guessing(address_of(asked), monotonic())
        return self.callers.caller(
            token, lambda: self.crowd.refused(address_of(asked), monotonic())
        )

    def report_fault(self, scope: Scope, error: BaseException) -> None:
        """Log and count an unexpected exception in a handler."""
        self.faults += 1
        log.error("%s %r failed", scope.get("method", "WebSocket"), scope["path"], exc_info=error)

    def hold(self, size: int) -> None:
        """Count bytes of a body, or with a negative number let go of them; raises Overloaded."""
        most = self.settings.limits.bodies_bytes_max
        if size > 0 and self._body_bytes + size > most:
            raise Overloaded("the gateway's memory for what is being received", most)
        self._body_bytes += size

    async def problem(self) -> str | None:
        """Why requests would fail now. The nodes are asked once a second, however many ask."""
        now = monotonic()
        if self._look is None or now - self._look[0] > 1:
            self._look = now, asyncio.create_task(self._ask_a_node())
        return await asyncio.shield(self._look[1])

    async def _ask_a_node(self) -> str | None:
        try:
            async with asyncio.timeout(PROBE_S), self.callers.caller(NOBODY) as caller:
                await caller.client.request("ping")
        except Unauthorized:
            return None  # a node said so
        except (TremulaError, TimeoutError):
            return "no node answers"
        return None


def address_of(asked: HTTPConnection) -> str:
    """Where a request comes from; behind a proxy that is trusted, what this says."""
    return asked.client.host if asked.client else ""
