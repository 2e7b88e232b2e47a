"""The timeouts and queue limits of a client, with their units and reasons."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from tremula.errors import Malformed
from tremula.values.units import Duration, in_ms

_TIMEOUT_MS: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """Settings of one client."""

    # The timeout of each request; None means "10s".
    timeout: Duration | None = field(default=None, compare=False)
    timeout_ms: int = field(init=False)  # what `timeout` is converted to
    # Timeout per node for a request that can be retried. A node cut off from its cluster must not
    # use up the whole timeout while another node could respond. Once an attempt has timed out, the
    # client tries the next node, and gives this one ten times as long until it is fast again.
    attempt_timeout_ms: int = 3_000
    # Mutations in flight. The cluster remembers the last 512 results per client
    # (docs/reference/limits.md); half of that leaves a margin for slow retries.
    mutations_in_flight_max: int = 256
    # Requests in flight on the connection. This is the node's own limit; more would only queue
    # there.
    requests_in_flight_max: int = 1_024
    # Bytes of large requests (above 16 KiB) in flight. With more than the cluster can process in
    # `attempt_timeout_ms`, each would be resent repeatedly.
    large_bytes_in_flight_max: int = 2 * 1024 * 1024
    # Requests queued in the client. Beyond this, a request fails with `overloaded`.
    requests_waiting_max: int = 65_536
    # Backoff after a temporary error (no leader, overloaded). It doubles up to the maximum, and is
    # multiplied by a random factor between 0.5 and 1.
    backoff_s: float = 0.02
    # The longest backoff.
    backoff_s_max: float = 0.5
    # With requests in flight, how long a node may be silent before it is pinged.
    ping_after_s: float = 1.0
    # How long it may be silent before the client switches to another endpoint.
    silence_s_max: float = 2.5
    # The slowest link speed assumed. It extends the silence limit for large requests, because a
    # node cannot respond before it has received them.
    line_bytes_per_s_min: int = 500_000
    # How long a node may return only temporary errors before another endpoint is tried.
    refusals_s_max: float = 0.5
    # Events that a subscription may buffer.
    credits: int = 256
    # A token from `cluster token create`, or a JWT that the nodes can verify. A function is called
    # in a thread before each connection attempt, so it can renew the token.
    token: str | Callable[[], str] | None = field(default=None, repr=False)
    # A file that contains the token. It is read again before each connection attempt.
    token_file: str | os.PathLike[str] | None = None
    # The client acts for other callers, as the HTTP gateway does. Once tokens exist, its own
    # certificate grants them nothing.
    for_others: bool = False
    # With `for_others`: the name and key id of the certificate that the caller presented. Nodes
    # accept this only from a client that has a node's certificate.
    caller_certificate: tuple[str, str] | None = None
    # With a stream ticket as `token`: the connection has no rights, and each subscription names its
    # own ticket. The HTTP gateway serves all of its viewers like this.
    shares_tickets: bool = False

    @property
    def has_token(self) -> bool:
        """Whether `token` or `token_file` is set."""
        return self.token is not None or self.token_file is not None

    def __post_init__(self) -> None:
        """Convert `timeout`, and check that the settings are consistent."""
        timeout_ms = in_ms("timeout", self.timeout)
        object.__setattr__(self, "timeout_ms", _TIMEOUT_MS if timeout_ms is None else timeout_ms)
        if isinstance(self.token, os.PathLike):
            raise TypeError("token: expected a string or a function; pass a path as token_file")
        if self.token is not None and self.token_file is not None:
            raise ValueError("pass either token or token_file, not both")
        if self.timeout_ms <= 0:
            raise Malformed("timeout: a client's requests need at least 1 ms")
        assert self.attempt_timeout_ms > 0
        assert 0 < self.mutations_in_flight_max <= 256, "half the retry window"
        assert self.mutations_in_flight_max <= self.requests_in_flight_max
        assert self.large_bytes_in_flight_max > 0
        assert 0 < self.backoff_s <= self.backoff_s_max
        assert 0 < self.ping_after_s < self.silence_s_max
        assert self.line_bytes_per_s_min > 0
        assert self.credits > 1
