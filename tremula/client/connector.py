"""Keep a client connected to whichever of its endpoints responds.

A *link* is a connection that has completed the protocol's handshake. This module knows nothing
about requests. It notifies its owner when a link comes up or is lost.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Iterable, Sequence
from math import inf
from random import Random
from typing import Any, Final, Protocol

import trio

from tremula.client.link import Link, greet, receive_all
from tremula.client.link import Owner as LinkOwner
from tremula.client.options import ClientOptions
from tremula.client.token_source import TokenSource
from tremula.errors import Overloaded, TremulaError, Unauthorized
from tremula.net.address import Address, parse_address
from tremula.net.dialer import Dialer, Session
from tremula.net.tls import SPEAKS_TLS
from tremula.protocol import ProtocolViolation

Endpoint = tuple[str, int]
Endpoints = str | Iterable[str | Endpoint]
"""Node addresses: a "HOST:PORT,..." string, or an iterable of strings or (host, port) pairs."""

LOCAL_ENDPOINTS: Final = "127.0.0.1:7470,127.0.0.1:7480,127.0.0.1:7490"
"""The client ports of `cluster dev`. The first is also a node's default."""
OUTAGE_WARNING_S: Final = 15.0
"""An outage is logged after this long: subscriptions and workers wait for it to end."""
RENEWAL_GRACE_S: Final = 3.0
"""For this long after a disconnect, the refusal of a renewable token is not reported to the owner,
because the new token may arrive a little late."""

log: Final = logging.getLogger("tremula.client")


class Owner(LinkOwner, Protocol):
    """The user of the connector's links."""

    def link_up(self, link: Link) -> None:
        """Handle a link that is ready for requests."""

    def link_lost(self, link: Link) -> None:
        """Handle a closed link. Its requests in flight got no response."""

    def on_unauthorized(self, error: Unauthorized) -> None:
        """Handle that no node accepts the client's credentials."""


class Connector:
    """Connects to the endpoints in turn, and reconnects after a failure."""

    def __init__(
        self,
        network: Dialer,
        endpoints: Sequence[Endpoint],
        tls: ssl.SSLContext | None,
        options: ClientOptions,
        random: Random,
        info: dict[str, object],
    ) -> None:
        self.endpoints = list(endpoints)
        self.problem = "not connected yet"  # why there is no link, for error messages
        self._overloaded: dict[Endpoint, Overloaded] = {}  # nodes at their connection limit
        self._link_lost_at = -inf
        self._attempt = trio.CancelScope()  # of the latest attempt to establish a link
        self._attempt_started_at = inf
        self._network = network
        self._tls = tls
        self._options = options
        self._random = random
        self._info = info
        self._tokens = TokenSource(options)

    @property
    def names(self) -> list[str]:
        """The endpoints as HOST:PORT strings."""
        return [f"{host}:{port}" for host, port in self.endpoints]

    @property
    def overload_error(self) -> Overloaded | None:
        """The error of a reachable node that is at its connection limit, if any."""
        return next(iter(self._overloaded.values()), None)

    async def run(self, owner: Owner) -> None:
        """Maintain a link until cancelled."""
        failures = 0
        position = 0
        refusal: Unauthorized | None = None  # since the last link
        warn_at = trio.current_time() + OUTAGE_WARNING_S
        while True:
            endpoint = self.endpoints[position % len(self.endpoints)]
            token = await self._tokens.current()  # may be slow, so it precedes `started_at`
            started_at = trio.current_time()
            problem = await self._run_link(endpoint, token, owner)
            # For display: most errors of the network already start with the address.
            name = f"{endpoint[0]}:{endpoint[1]}: "
            self.problem = name + str(problem).removeprefix(name)
            self._overloaded.pop(endpoint, None)
            if isinstance(problem, Overloaded):
                self._overloaded[endpoint] = problem
            # Replace a long-lived link at once, but back off after an early failure. Otherwise a
            # port that accepts and closes would be dialled in a tight loop.
            was_long_lived = trio.current_time() - started_at > self._options.backoff_s_max
            failures = 0 if was_long_lived else failures + 1
            position += 1
            if isinstance(problem, Unauthorized) and problem.detail != SPEAKS_TLS:
                refusal = problem
            elif was_long_lived:
                refusal = None
            if self._link_lost_at >= started_at:
                warn_at = self._link_lost_at + OUTAGE_WARNING_S
            elif trio.current_time() >= warn_at:
                warn_at = inf
                log.warning("cannot connect to the cluster, still trying: %s", self.problem)
            if failures >= len(self.endpoints):
                if refusal is not None and not self._is_awaiting_renewal():
                    owner.on_unauthorized(refusal)
                    refusal = None
                await trio.sleep(self.backoff_s(failures))

    def backoff_s(self, failures: int) -> float:
        """Return the exponential backoff, with jitter, after a number of consecutive failures."""
        longest = self._options.backoff_s * 2.0 ** min(failures - 1, 16)
        return min(longest, self._options.backoff_s_max) * (0.5 + 0.5 * self._random.random())

    def abandon_attempt(self, *, started_before: float) -> None:
        """Go on to the next endpoint if the current one has been connecting since then."""
        if self._attempt_started_at < started_before:
            self._attempt.cancel()

    def _is_awaiting_renewal(self) -> bool:
        deadline = self._link_lost_at + RENEWAL_GRACE_S
        return self._tokens.is_renewable and trio.current_time() < deadline

    async def _run_link(self, endpoint: Endpoint, token: str | None, owner: Owner) -> Any:
        """Connect and run the link until it closes. Return the reason."""
        if token is None and self._tokens.problem:
            return Unauthorized(self._tokens.problem)
        self._attempt_started_at = trio.current_time()
        try:
            with trio.CancelScope() as self._attempt:
                session = await self._network.connect(*endpoint, self._tls)
        except OSError as error:
            return error.strerror or error
        if self._attempt.cancelled_caught:
            return "no response"
        self.problem = "the port is open, but no node has sent a greeting"
        try:
            link = await self._greet(session, token, owner)
            owner.link_up(link)
            try:
                # A dialer whose sockets another event loop watches has its own way to receive.
                await link.run(getattr(self._network, "receive_all", receive_all))
            finally:
                self._link_lost_at = trio.current_time()
                owner.link_lost(link)
        except (OSError, ProtocolViolation, TremulaError) as error:
            return error
        finally:
            session.close()
        return session.close_reason

    async def _greet(self, session: Session, token: str | None, owner: Owner) -> Link:
        info = self._info if token is None else {**self._info, "token": token}
        with trio.move_on_after(self._options.silence_s_max) as self._attempt:
            node_info = await greet(session, info)
            return Link(session, node_info, owner, trio.current_time())
        raise TimeoutError(
            f"no greeting within {trio.current_time() - self._attempt_started_at:.1f} s"
        )


def parse_endpoints(endpoints: Endpoints) -> list[Endpoint]:
    """Parse node addresses. Raises ValueError."""
    given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    texts = [each if isinstance(each, str) else str(Address(*each)) for each in given]
    found: list[Endpoint] = [parse_address(text.strip()) for text in texts if text.strip()]
    if not found:
        raise ValueError("a client needs at least one endpoint, like 127.0.0.1:7470")
    return found
