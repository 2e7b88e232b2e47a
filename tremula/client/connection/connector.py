"""Decide which endpoint a client connects to, when, and with which greeting. This does no I/O.

A *link* is a connection that has completed the protocol's handshake. An *attempt* lasts from
dialling an endpoint until that fails or the link is lost. While that endpoint is silent, the
attempt also dials the others, its *fallbacks*, and the first to greet gets the link. Giving up on
it instead would never connect over a slow network. This module knows nothing about requests.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from math import inf
from random import Random
from typing import Any, Final

from tremula.client.connection.options import ClientOptions
from tremula.client.connection.token_source import TokenSource
from tremula.errors import Overloaded, TremulaError, Unauthorized
from tremula.net.address import Address, parse_address
from tremula.net.plaintext import SPEAKS_TLS
from tremula.protocol import ProtocolViolation, client_greeting
from tremula.version import VERSION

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
FALLBACK_DELAY_S: Final = 0.25
"""How long an endpoint may take to greet before the next one is dialled too."""
ATTEMPT_ERRORS: Final = (OSError, ProtocolViolation, TremulaError)
"""The errors that end an attempt, and not the client."""

log: Final = logging.getLogger("tremula.client")


class Affinity:
    """The endpoint of a client's newest link.

    The connections of one client follow each other to it, because a local read or a subscription
    from "latest" reflects the client's earlier writes only on the same node.
    """

    def __init__(self) -> None:
        self.endpoint: Endpoint | None = None

    def replace(self, left: Sequence[Any], reached: Sequence[Any]) -> None:
        """Follow another client with the same endpoints, if that one has left this node."""
        if self.endpoint == tuple(left):
            host, port = reached
            self.endpoint = host, port


class Connector:
    """Chooses the endpoints in turn, and backs off after failures."""

    redirection: Endpoint | None = None
    """Set on the class: the cluster of a test, which all clients dial without credentials."""

    def __init__(
        self, endpoints: Sequence[Endpoint], options: ClientOptions, random: Random
    ) -> None:
        self.endpoints = list(endpoints)
        self.endpoint = self.endpoints[0]  # of the current attempt
        self.redirected_to: Endpoint | None = None  # `redirection`, when that attempt began
        self.problem = "not connected yet"  # why there is no link, for error messages
        self.tokens = TokenSource(options)
        self.affinity = Affinity()
        self.attempt_started_at = inf
        self._followed: Endpoint | None = None  # the last value of `affinity` that was acted on
        self._missed_redirection: Endpoint | None = None  # the last one that was reported
        self._got_response = False  # `problem` is what a server responded
        self._position = 0  # of the next endpoint
        self._failures = 0  # consecutive ones
        self._refusal: Unauthorized | None = None  # since the last link
        self._overloaded: dict[Endpoint, Overloaded] = {}  # nodes at their connection limit
        self._link_lost_at = -inf
        self._warn_at: float | None = None
        self._options = options
        self._random = random

    @property
    def should_follow(self) -> bool:
        """Whether another connection of this client has moved to another endpoint."""
        if self.redirection is not None:
            return self.redirection is not self.redirected_to
        return self.affinity.endpoint != self._followed

    @property
    def has_tried_all(self) -> bool:
        """Whether the latest attempts have failed on every endpoint."""
        return self._failures >= len(self.endpoints)

    @property
    def names(self) -> list[str]:
        """The endpoints as HOST:PORT strings."""
        return [f"{host}:{port}" for host, port in self.endpoints]

    @property
    def overload_error(self) -> Overloaded | None:
        """The error of a reachable node that is at its connection limit, if any."""
        return next(iter(self._overloaded.values()), None)

    def report_missed_redirection(self) -> None:
        """Warn, once for each test, that a call does not go to the test's cluster."""
        if self.redirection is not None and self.redirection is not self._missed_redirection:
            self._missed_redirection = self.redirection
            log.warning(
                "a busy client stays connected to %s:%d, and does not use the cluster of this test;"
                " start its subscriptions and workers inside the test",
                *self.endpoint,
            )

    def begin_attempt(self, now: float) -> Endpoint:
        """Return the endpoint to dial. Renew the token first. Raises Unauthorized without one."""
        self.attempt_started_at = now
        self.redirected_to = self.redirection
        if self.redirected_to is not None:
            self.endpoint = self.redirected_to
            return self.endpoint
        if self.should_follow and self.affinity.endpoint is not None:
            self._followed = self.affinity.endpoint
            self._position = self.endpoints.index(self._followed)
        self.endpoint = self.endpoints[self._position % len(self.endpoints)]
        if self.tokens.token is None and self.tokens.problem:
            raise Unauthorized(self.tokens.problem)
        return self.endpoint

    @property
    def fallbacks(self) -> list[Endpoint]:
        """The other endpoints of the current attempt, in the order in which to dial them."""
        if self.redirected_to is not None:
            return []
        position = self._position % len(self.endpoints)
        return self.endpoints[position + 1 :] + self.endpoints[:position]

    def fallback_at(self, number: int, deadline: float) -> float:
        """Return when to dial a fallback, counted from 1, for a call with this deadline.

        All are dialled in the first half of the call's time, which leaves the rest for its request.
        """
        is_following = self.endpoint == self.affinity.endpoint  # worth a longer wait
        delay_s = self._options.ping_after_s if is_following else FALLBACK_DELAY_S
        share_s = (deadline - self.attempt_started_at) / (2 * len(self.endpoints))
        return self.attempt_started_at + number * min(delay_s, share_s)

    def greeted_by(self, endpoint: Endpoint) -> None:
        """Continue the attempt with the endpoint that was the first to greet."""
        if endpoint != self.endpoint:
            self.endpoint = endpoint
            self._position = self.endpoints.index(endpoint)

    def greet(self) -> bytes:
        """Return the first bytes to send on a new connection."""
        if not self._got_response:  # which says more, and is likely to come again
            self.problem = "the port is open, but no node has sent a greeting"
        info: dict[str, object] = {
            "client": f"tremula-python/{VERSION}",
            "splits_outcomes": True,
            "reads_leases": True,
        }
        if len(self.endpoints) > 1:
            info["leaves_slow_nodes"] = True
        if self._options.for_others:
            info["for_others"] = True
            if self._options.caller_certificate:
                info["caller_certificate"] = self._options.caller_certificate
        if self._options.shares_tickets:
            info["shares_tickets"] = True
        if self.tokens.token is not None and self.redirected_to is None:
            info["token"] = self.tokens.token
        return client_greeting(info)

    def link_up(self) -> None:
        """Record that the attempt has established a link."""
        if self.redirected_to is None:
            self.affinity.endpoint = self._followed = self.endpoint

    def link_lost(self, now: float) -> None:
        """Record that this link has closed."""
        self._link_lost_at = now
        self._warn_at = now + OUTAGE_WARNING_S

    def end_attempt(
        self, problem: object, now: float, on_unauthorized: Callable[[Unauthorized], None]
    ) -> float:
        """Record why the attempt ended, and return the seconds to wait before the next one.

        Call `on_unauthorized` if no node accepts the client's credentials.
        """
        if self.redirection is not self.redirected_to:
            return 0.0
        self._record(problem, now)
        # Replace a long-lived link immediately, but back off after an early failure. Otherwise a
        # port that accepts and closes would be dialled in a tight loop.
        was_long_lived = now - self.attempt_started_at > self._options.backoff_s_max
        self._failures = 0 if was_long_lived else self._failures + 1
        self._position += 1
        if isinstance(problem, Unauthorized) and problem.detail != SPEAKS_TLS:
            self._refusal = problem
        elif was_long_lived:
            self._refusal = None
        if not self.has_tried_all:
            return 0.0
        awaits_renewal = self.tokens.is_renewable and now < self._link_lost_at + RENEWAL_GRACE_S
        if self._refusal is not None and not awaits_renewal:
            on_unauthorized(self._refusal)
            self._refusal = None
        return self.backoff_s(self._failures)

    def backoff_s(self, failures: int) -> float:
        """Return the exponential backoff, with jitter, after a number of consecutive failures."""
        longest = self._options.backoff_s * 2.0 ** min(failures - 1, 16)
        return min(longest, self._options.backoff_s_max) * (0.5 + 0.5 * self._random.random())

    def _record(self, problem: object, now: float) -> None:
        """Keep the problem for error messages, and log a long outage."""
        text = getattr(problem, "strerror", None) or str(problem)
        # Most errors of the network already start with the address.
        name = f"{self.endpoint[0]}:{self.endpoint[1]}: "
        self.problem = name + text.removeprefix(name)
        self._got_response = isinstance(problem, ProtocolViolation | TremulaError)
        self._overloaded.pop(self.endpoint, None)
        if isinstance(problem, Overloaded):
            self._overloaded[self.endpoint] = problem
        if self._warn_at is None:
            self._warn_at = self.attempt_started_at + OUTAGE_WARNING_S
        if now >= self._warn_at:
            self._warn_at = inf
            log.warning("cannot connect to the cluster, still trying: %s", self.problem)


def parse_endpoints(endpoints: Endpoints) -> list[Endpoint]:
    """Parse node addresses. Raises ValueError."""
    given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    texts = [each if isinstance(each, str) else str(Address(*each)) for each in given]
    found: list[Endpoint] = [parse_address(text.strip()) for text in texts if text.strip()]
    if not found:
        raise ValueError("a client needs at least one endpoint, like 127.0.0.1:7470")
    return found
