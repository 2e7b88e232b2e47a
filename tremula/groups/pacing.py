"""How far a consumer of a competing group fetches ahead of its program. This module does no I/O.

Prefetched events are lost to the other members. So a consumer starts with one event, and takes more
only while its program is quick. After a fetch with one event it takes none until the program asks:
that event may be a suspect, whose loss counts (pubsub/consumer_groups/competing_leases.py).
"""

from collections.abc import Iterable
from typing import Final

from tremula.groups.lease import QUICK_S, EventsLease, LeasedEvents

_STEP: Final = 4  # by which a fetch grows or shrinks


class PacedEvents[W](LeasedEvents[W]):
    """The in-flight events of a consumer, as opposed to those of a worker for jobs."""

    def __init__(self, events_max: int, lease_s: float, *, grows_to: int = 0) -> None:
        super().__init__(events_max, lease_s, grows_to=grows_to)
        self.is_awaited = False  # the program waits for an event
        self.ahead = 1  # the size of the next fetch
        self._requested = self._received = 0  # by the last fetch

    @property
    def should_fetch(self) -> bool:
        may_prefetch = self._received > 1 and 2 * self.in_flight <= self.ahead
        return super().should_fetch and (self.is_awaited or may_prefetch or not self.in_flight)

    def fetch_size(self, now: float) -> int:
        if self._fetched_at is not None and now - self._fetched_at >= QUICK_S:
            self.ahead = max(1, self.ahead // _STEP)
        elif self._fetched_at is not None and self._received >= self._requested:
            self.ahead = min(self._capacity_max, self.ahead * _STEP)
        self._requested = min(self.ahead, super().fetch_size(now))
        return self._requested

    def take(self, token: int, sent_at: float, revisions: Iterable[int], now: float) -> EventsLease:
        lease = super().take(token, sent_at, revisions, now)
        self._received = len(lease.revisions)
        self.is_awaited &= not self._received
        if 0 < self._received < self._requested:  # the backlog has ended
            self.ahead = self._received
        return lease

    def unsettled(self) -> list[tuple[int, EventsLease, int]]:
        """Return the token, the lease and the revision of each event, in the order of delivery."""
        leases = self._leases.items()
        return [(token, lease, each) for token, lease in leases for each in lease.revisions]
