"""The limits of a gateway, each with its unit and reason. All are configurable.

They keep one caller from using up shared resources; a caller that hits one is asked to retry. A
caller is a token that the nodes have accepted, or otherwise an IP address.
"""

from dataclasses import dataclass

from hooks.limits import limit
from tremula.limits.keys import REQUEST_BYTES_MAX

MIB = 1024 * 1024
VIEWERS_MAX = 8_192  # without `viewers_max`. They take about 250 MiB.


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayLimits:
    """The limits of one gateway."""

    # nginx allows 512 per worker.
    connections_max: int = limit(
        1_024,
        "Open connections; for viewers see `viewers_max`. The default on the etcd port is 16384.",
    )
    address_connections_max: int = limit(
        512, "Open connections from one IP address. The default on the etcd port is 12288."
    )
    requests_per_s_max: int = limit(0, "Requests per second per caller. 0 means no limit.")
    caller_requests_max: int = limit(256, "Concurrent requests per caller, even waiting ones.")
    caller_streams_max: int = limit(256, "Streams and WebSockets per caller.")
    callers_max: int = limit(128, "Most recent callers that keep a connection to the nodes.")
    viewers_max: int = limit(
        0,
        "Viewers: streams and WebSockets with a ticket. 0 means 8192, unless you have changed"
        " `connections_max`, `tickets_max` or `caller_streams_max`.",
    )
    # A quarter of the connections that a node accepts.
    tickets_max: int = limit(256, "Different tickets in use; for streams, see `viewers_max`.")
    # Guessing is slowed down; a valid token is not affected.
    refusals_per_s_max: int = limit(10, "Invalid tokens per second from one IP address.")
    # Apache allows 8 KiB for each line, nginx 32 KiB in total.
    head_bytes_max: int = limit(32 * 1024, "Size of the request line and headers.")
    body_bytes_max: int = limit(REQUEST_BYTES_MAX, "Size of one request body.")
    bodies_bytes_max: int = limit(64 * MIB, "Total size of the bodies being received.")
    # nginx allows 60 s for each, and 75 s for an idle connection.
    head_ms_max: int = limit(10_000, "Time to receive the request line and headers.")
    body_ms_max: int = limit(60_000, "Time to receive the body.")
    idle_ms_max: int = limit(60_000, "Time that an idle connection stays open.")

    def applies_to_viewers(self, name: str) -> bool:
        """Return whether a limit from before `viewers_max` was set to restrict viewers.

        The defaults would allow only a few hundred. A higher limit that tokens share is no
        restriction. Viewers that share `connections_max` need `tickets_max`, or they could fill it.
        """
        if self.viewers_max:
            return False
        value, default = getattr(self, name), getattr(GatewayLimits(), name)
        if name == "tickets_max":
            return bool(value != default) or self.applies_to_viewers("connections_max")
        return bool(value < default)

    def __post_init__(self) -> None:
        """Check the relations between the limits."""
        assert 0 < self.address_connections_max <= self.connections_max
        assert min(self.caller_requests_max, self.caller_streams_max, self.callers_max) > 0
        assert min(self.refusals_per_s_max, self.tickets_max) > 0
        assert self.head_bytes_max >= 1024, "browsers send 1 KiB of headers"
        assert 0 < self.body_bytes_max <= min(REQUEST_BYTES_MAX, self.bodies_bytes_max)
        assert min(self.head_ms_max, self.body_ms_max, self.idle_ms_max) >= 1_000
