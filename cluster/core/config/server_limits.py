"""The limits of the client port, with units and reasons. All can be configured per node.

They protect the node from its clients. A client that hits one is slowed down (the node stops
reading from it for a while) or gets a named error. Nothing is dropped.
"""

from dataclasses import dataclass

from hooks.limits import limit
from tremula.limits.keys import (
    BATCH_OPERATIONS_MAX,
    RANGE_BYTES_MAX,
    RANGE_ROWS_MAX,
    REQUEST_BYTES_MAX,
    TTL_MS_MAX,
)
from tremula.protocol import CHUNK_BYTES_MAX, INTEGER_MAX, REQUEST_VALUES_PER_OPERATION

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """The limits of one node's client port."""

    # etcd has no limit; NATS allows 65536.
    connections_max: int = limit(1_024, "Open connections, if enough descriptors are free.")
    # NATS' auth_timeout is 2 s.
    greeting_s: float = limit(5.0, "Seconds for a new connection to send its greeting.")
    # Fits several values of 1 MiB in one batch. etcd's max-request-bytes is 1.5 MiB.
    request_bytes_max: int = limit(4 * MIB, "Size of one request.")
    # HTTP/2 servers allow 100.
    pipelined_requests_max: int = limit(1_024, "Pending requests before a connection is not read.")
    pipelined_bytes_max: int = limit(16 * MIB, "The same for bytes of pending writes.")
    inflight_bytes_max: int = limit(256 * MIB, "Pending writes on the node before `overloaded`.")
    # A large entry delays everything after it. A write above this limit is replicated alone.
    large_bytes_max: int = limit(1 * MIB, "Writes above 64 KiB that are replicated at once.")
    unsent_bytes_max: int = limit(4 * MIB, "Unsent responses before reads and events pause.")
    timeout_ms_default: int = limit(10_000, "Timeout of a request that sets none.")
    timeout_ms_max: int = limit(600_000, "Longest timeout of a request.")
    # Reading a page holds the event loop, so it must take much less than a heartbeat.
    page_rows_max: int = limit(1_000, "Rows in one page of `range` or `events.read`.")
    page_bytes_max: int = limit(2 * MIB, "Size of one such page.")
    subscriptions_max: int = limit(256, "Subscriptions per connection.")
    # Four gateways with their default number of viewers.
    ticket_streams_max: int = limit(32_768, "Subscriptions of tickets that share connections.")
    events_per_turn: int = limit(256, "Events sent to a subscription before the next is served.")
    bookmark_s: float = limit(2.0, "Idle seconds after which a subscriber gets a bookmark.")
    backup_idle_s: float = limit(300.0, "Seconds after which a backup that is not read is dropped.")
    # A batch is applied without a pause. etcd and Consul allow 128; Consul's former 64 was too low.
    batch_operations_max: int = limit(1_000, "Items in a batch, or in a part of a transaction.")
    # Stripe keeps a key for a day.
    idempotency_window_ms: int = limit(86_400_000, "How long an `Idempotency-Key` is remembered.")
    idempotency_bytes_max: int = limit(1024 * MIB, "Size of all such keys. One caller gets half.")

    @property
    def request_values_max(self) -> int:
        """The maximum number of items in all arrays and maps of one request."""
        return REQUEST_VALUES_PER_OPERATION * max(self.batch_operations_max, 1_000)

    def __post_init__(self) -> None:
        """Check the relations without which a valid request could never be served."""
        assert CHUNK_BYTES_MAX <= self.request_bytes_max <= REQUEST_BYTES_MAX
        assert self.request_bytes_max <= self.pipelined_bytes_max <= self.inflight_bytes_max
        assert self.large_bytes_max > 0
        assert 1 <= self.timeout_ms_default <= self.timeout_ms_max
        assert 1 <= self.page_rows_max <= RANGE_ROWS_MAX
        assert 1 <= self.page_bytes_max <= RANGE_BYTES_MAX
        assert 1 <= self.batch_operations_max <= BATCH_OPERATIONS_MAX
        assert 1 <= self.idempotency_window_ms <= TTL_MS_MAX
        assert 1 <= self.idempotency_bytes_max <= INTEGER_MAX
        assert min(self.connections_max, self.pipelined_requests_max) > 0
        assert min(self.subscriptions_max, self.ticket_streams_max, self.events_per_turn) > 0
        assert min(self.greeting_s, self.bookmark_s, self.backup_idle_s) > 0
