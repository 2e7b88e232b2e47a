"""The state that all requests to a gateway share.

A request calls `Service.caller` or `lease` to borrow the cluster client that belongs to its token.
`Service` also has the rate limits, the memory budget for request bodies, the readiness check, and
the counts of faults and refusals that the gateway reports to its node.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Final

from starlette.requests import HTTPConnection
from starlette.types import Scope

from cluster.core.config.gateway import Settings
from cluster.core.metrics.counters import RateLimitedCounters
from cluster.core.net import descriptors
from cluster.core.node.refusals import Limit, Refusals
from cluster.gateway.backend.callers import (
    TOKEN_CHARACTERS_MAX,
    CallerLease,
    Callers,
    Certificate,
    GatewayCaller,
    is_ticket,
    token_of,
)
from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.rate_limiter import DESCRIPTORS, RateLimiter
from cluster.gateway.backend.subscriptions import (
    CREDITS,
    GatewaySubscription,
    Selection,
    ViewerSubscription,
    Wakeup,
)
from tremula.errors import Overloaded, Unauthorized
from tremula.events.event import Event

log: Final = logging.getLogger("tremula.http")


class Service:
    """One gateway."""

    def __init__(self, settings: Settings, nodes: Nodes, title: str = "gateway") -> None:
        self.settings = settings
        self._nodes = nodes
        self._requires_token = settings.requires_token  # cached, because it parses addresses
        limits = settings.limits
        self.callers = callers = Callers(nodes.client, limits.callers_max, limits.tickets_max)
        has_proxy = bool(settings.trusted_proxies)
        self.rate_limiter = RateLimiter(limits, _raise_descriptor_limit(), has_proxy=has_proxy)
        self.refusals = Refusals(title, self._warn_of_refusals, monotonic)
        self.send_heartbeat: Callable[[], None] = lambda: None
        callers.on_full = self.rate_limiter.on_full = self.report_full
        self.closing = asyncio.Event()  # set at shutdown, so that streams end first
        self._streams: set[Wakeup] = set()  # what the task of each one waits for
        self.encoded_events: dict[int, tuple[Event, bytes]] = {}  # recently streamed, by revision
        self.faults = 0  # requests and streams that failed because of a bug in the gateway
        # Decodes large bodies. One thread, because each takes the GIL away from the event loop.
        # The simulator has no threads, and sets None.
        self.decoder: ThreadPoolExecutor | None = ThreadPoolExecutor(1, "decoder")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._long_tokens = RateLimitedCounters[None]()
        self._body_bytes = 0  # of the bodies in memory
        # The start time and the task of the last probe, by `needs_ready` (see `problem`).
        self._probes: dict[bool, tuple[float, asyncio.Task[str | None]]] = {}

    def started(self) -> None:
        """Record the running event loop."""
        self._loop = asyncio.get_running_loop()

    def close(self) -> None:
        """End all streams; may be called in any thread."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._end_streams)

    def _end_streams(self) -> None:
        self.closing.set()
        for changed in self._streams:
            changed.set()

    @contextmanager
    def waking_at_shutdown(self, changed: Wakeup) -> Iterator[None]:
        """Set `changed` together with `closing`. Waiting for both would need a task each."""
        self._streams.add(changed)
        try:
            yield
        finally:
            self._streams.discard(changed)

    def caller(self, request: HTTPConnection, *, is_stream: bool = False) -> CallerLease:
        """Lease the caller's client for one request. Raises Unauthorized or Overloaded."""
        token = token_of(request)
        return self.lease(token, address_of(request), is_viewer=is_stream and is_ticket(token))

    def subscribe(
        self,
        request: HTTPConnection,
        caller: GatewayCaller,
        selection: Selection,
        after: int | None,
        credits: int = CREDITS,
    ) -> GatewaySubscription:
        """Subscribe for a stream's request, to new events or to those after a revision."""
        if is_ticket(token := token_of(request)):
            return ViewerSubscription(caller, selection, after, credits, token, self.callers)
        return GatewaySubscription(caller, selection, after, credits)

    def lease(
        self, token: str, address: str, certificate: Certificate = None, *, is_viewer: bool = False
    ) -> CallerLease:
        """Lease the client for a token and a verified certificate, which may both be absent."""
        if not token:
            if certificate is None and self._requires_token:
                raise Unauthorized("a token is required; send Authorization: Bearer TOKEN")
            return self.callers.caller(token, None, certificate)
        if len(token) > TOKEN_CHARACTERS_MAX:
            raise self._refuse_long_token(token)
        if not self.callers.is_known(token, certificate, is_viewer=is_viewer):
            self.rate_limiter.check_guessing(address, monotonic())

        def count_refusal() -> None:
            self.rate_limiter.count_refusal(address, monotonic())

        return self.callers.caller(token, count_refusal, certificate, is_viewer=is_viewer)

    def _refuse_long_token(self, token: str) -> Unauthorized:
        """Log the reason at most once a minute, because no node sees this token."""
        detail = (
            f"the token has {len(token)} characters, and the limit is {TOKEN_CHARACTERS_MAX};"
            " make the identity provider send fewer claims"
        )
        self._long_tokens.record(None)
        if self._long_tokens.due(monotonic()):
            log.warning("refused a token: %s", detail)
        return Unauthorized(detail)

    def report_full(self, key: str, address: str = "") -> None:
        """Report that a key of `[limits.gateway]`, or DESCRIPTORS, has caused a refusal."""
        if key == DESCRIPTORS:
            limit = Limit.of_descriptors()
        else:
            # Only `viewers_max` can be 0.
            value = getattr(self.settings.limits, key) or self.rate_limiter.viewer_connections_max
            limit = Limit.configured("gateway", key, value)
        self.refusals.record(limit, address)

    def _warn_of_refusals(self, text: str) -> None:
        log.warning("%s", text)
        self.send_heartbeat()  # so that `cluster doctor` knows at once

    def report_fault(self, scope: Scope, error: BaseException) -> None:
        """Log and count an unexpected exception in a handler."""
        self.faults += 1
        log.error("%s %r failed", scope.get("method", "WebSocket"), scope["path"], exc_info=error)

    def reserve_body_bytes(self, size: int) -> None:
        """Count bytes of a body, or release them with a negative size. Raises Overloaded."""
        limit = self.settings.limits.bodies_bytes_max
        if size > 0 and self._body_bytes + size > limit:
            raise Overloaded("the gateway's memory for request bodies", limit)
        self._body_bytes += size

    async def problem(self, *, needs_ready: bool) -> str | None:
        """Return `Nodes.problem`. The nodes are probed at most once a second."""
        now, last = monotonic(), self._probes.get(needs_ready)
        if last is None or now - last[0] > 1:
            last = now, asyncio.create_task(self._nodes.problem(needs_ready))
            self._probes[needs_ready] = last
        return await asyncio.shield(last[1])


def _raise_descriptor_limit() -> int | None:
    """Allow as many open files as possible, and return how many of them connections may take."""
    with suppress(OSError, ValueError):
        descriptors.raise_limit()
    maximum = descriptors.limit()
    if maximum is None:
        return None
    return max(maximum - descriptors.RESERVED_FROM_CLIENTS, maximum // 2)


def address_of(request: HTTPConnection) -> str:
    """Return the client's address, as reported by a trusted proxy if there is one."""
    return request.client.host if request.client else ""
