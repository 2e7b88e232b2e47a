"""Leases from a member's point of view: its session, and its events of a competing group.

A member counts a lease from when it sent the request. The cluster starts counting later, when it
applies the request, so a member stops before any other may start. The caller supplies the clock, in
any unit; `LeasedEvents` uses seconds.

In a competing group, each fetch leases some events under one fencing token. `LeasedEvents` tracks
those leases, and decides how much to fetch. It also queues the *verdicts* (ack, nack, dead letter
or extension), and decides when to send them as a batch. A *plain ack* has no effects and no waiting
caller, and is kept in a more compact form. This module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from math import inf
from typing import Any, Final

from tremula.groups.cursor import Verdict
from tremula.groups.steps import verdict_steps
from tremula.limits.events import CHECKPOINT_STEPS_MAX, FETCH_EVENTS_MAX, SETTLE_ITEMS_MAX

LINGER_S: Final = 0.02
"""The longest time that a plain ack waits for the acks of the prefetched events."""
SETTLE_EVENTS: Final = 256
"""This many verdicts are sent at once."""
JOBS_AHEAD_MAX: Final = 256
"""Jobs that a member may prefetch. They are delayed if it crashes."""
QUICK_S: Final = 0.25
"""A member that handles a fetch within this time may double its prefetch."""
SETTLE_BYTES_MAX: Final = 2 * 1024 * 1024


type QueuedVerdict[W] = tuple[list[Any], Verdict | None, W | None]
"""A pending item of `group.settle`: `[revision, token, verdict, argument]`, its effects, and the
caller that waits for the result."""


class MemberLease:
    """The time for which a member may work."""

    __slots__ = ("length", "until")

    def __init__(self, length: float) -> None:
        self.length = length
        self.until = 0.0

    def renew(self, sent_at: float) -> None:
        """Record that a request sent at this time was granted.

        Responses may arrive in any order.
        """
        self.until = max(self.until, sent_at + self.length)

    def end(self) -> None:
        """End the lease early."""
        self.until = 0.0


class EventsLease(MemberLease):
    """The events of one fetch that are still in flight."""

    __slots__ = ("is_extending", "revisions")

    def __init__(self, length: float, revisions: Iterable[int]) -> None:
        super().__init__(length)
        self.revisions = dict.fromkeys(revisions)
        self.is_extending = False


class LeasedEvents[W]:
    """The in-flight events of a member of a competing group, and its unsent verdicts."""

    def __init__(self, events_max: int, lease_s: float, *, grows_to: int = 0) -> None:
        """A fast member may have up to `grows_to` events in flight, and a slow one `events_max`."""
        self.events_max = events_max
        self._capacity_min, self._capacity_max = events_max, max(events_max, grows_to)
        self._fetched_at: float | None = None  # when the current events were fetched
        self.lease_s = lease_s
        self.in_flight = 0
        self.unsent: deque[QueuedVerdict[W]] = deque()
        self._acks: dict[int, list[int]] = {}  # plain acks that follow `unsent`, by token
        self._ack_count = 0
        self._leases: dict[int, EventsLease] = {}  # by token
        self._unsent_at = inf  # when the oldest unsent verdict was queued
        self._awaited = 0  # unsent verdicts that a caller awaits

    @property
    def should_fetch(self) -> bool:
        """Whether to fetch, because half of the capacity is free."""
        return self.in_flight * 2 <= self.events_max

    @property
    def has_unsent(self) -> bool:
        """Whether any verdict waits to be sent."""
        return bool(self._acks or self.unsent)

    def fetch_size(self, now: float) -> int:
        """Return how many events to fetch. Unsent verdicts become due, to make room for them."""
        if self._fetched_at is not None:
            is_quick = now - self._fetched_at < QUICK_S
            fitting = self.events_max * 2 if is_quick else self.events_max // 2
            self.events_max = min(self._capacity_max, max(self._capacity_min, fitting))
            self._fetched_at = None
        self.expedite()
        return max(1, self.events_max - self.in_flight)

    def expedite(self) -> None:
        """Make the unsent verdicts due now."""
        self._unsent_at = -inf

    def take(self, token: int, sent_at: float, revisions: Iterable[int], now: float) -> EventsLease:
        """Register the events of one fetch."""
        lease = EventsLease(self.lease_s, revisions)
        lease.renew(sent_at)
        self._fetched_at = now
        if lease.revisions:
            self._leases[token] = lease
            self.in_flight += len(lease.revisions)
        return lease

    def holds(self, token: int, lease: object, now: float) -> bool:
        """Check whether the member still holds this lease."""
        known = self._leases.get(token)
        return known is lease and known is not None and now < known.until

    def settle(self, lease: object, queued: QueuedVerdict[W], now: float) -> bool:
        """Release an event and queue its final verdict. Return whether `due_at` has changed.

        Raises KeyError if the member no longer holds the event. Hot path.
        """
        self._release(lease, queued[0][1], queued[0][0])
        return self.queue_verdict(queued, now)

    def ack(self, lease: object, token: int, revision: int, clock: Callable[[], float]) -> bool:
        """Like `settle`, for an ack without effects that no caller awaits. Hot path."""
        self._release(lease, token, revision)
        revisions = self._acks.get(token)
        if revisions is None:
            if not self.has_unsent:
                self._unsent_at = clock()
            revisions = self._acks[token] = []
        revisions.append(revision)
        self._ack_count += 1
        return self._ack_count + len(self.unsent) in (1, SETTLE_EVENTS)

    def _release(self, lease: object, token: int, revision: int) -> None:
        known = self._leases[token]
        if known is not lease:
            raise KeyError(token)
        del known.revisions[revision]
        if not known.revisions:
            del self._leases[token]
        self.in_flight -= 1

    def queue_verdict(self, queued: QueuedVerdict[W], now: float) -> bool:
        """Queue a verdict, even for an event that is not in flight, and return whether `due_at`
        changed. `now` matters only if the queue is empty. Hot path."""
        unsent = self.unsent
        if self._acks:
            self._queue_acks()
        elif not unsent:
            self._unsent_at = now
        unsent.append(queued)
        _, _, waiter = queued
        if waiter is not None:
            self._awaited += 1
            return True
        return len(unsent) in (1, SETTLE_EVENTS)

    def _queue_acks(self) -> None:
        """Move the plain acks to `unsent`, so that all verdicts keep their order."""
        self.unsent += as_verdicts(self._acks.items())
        self._acks, self._ack_count = {}, 0

    def drop_all(self) -> None:
        """Drop all leases, because the session has ended.

        Queued verdicts are kept: the cluster decides whether they still count.
        """
        self._leases.clear()
        self.in_flight = 0

    def extend(self, now: float) -> bool:
        """Queue extensions for the leases that are half over, and return whether there were any."""
        due = [
            (token, lease)
            for token, lease in self._leases.items()
            if lease.until - now <= lease.length / 2 and not lease.is_extending
        ]
        for token, lease in due:
            lease.is_extending = True
            for revision in lease.revisions:
                self.queue_verdict(([revision, token, "extend", None], None, None), now)
        return bool(due)

    def on_extended(self, token: int, sent_at: float) -> None:
        """Record that the cluster has extended a lease."""
        if (lease := self._leases.get(token)) is not None:
            lease.renew(sent_at)
            lease.is_extending = False

    def due_at(self, *, is_ending: bool = False) -> float:
        """Return when the next settle request is due."""
        if not self.has_unsent:
            return inf
        if self._awaited or is_ending or self._ack_count + len(self.unsent) >= SETTLE_EVENTS:
            return 0.0
        return self._unsent_at + LINGER_S

    def take_acks(self) -> list[tuple[int, list[int]]]:
        """Take the `leases` of one `group.ack`. There are none if other verdicts wait too."""
        taken: list[tuple[int, list[int]]] = []
        capacity = 0 if self.unsent else SETTLE_ITEMS_MAX
        for token, revisions in list(self._acks.items()):
            if len(revisions) <= capacity:
                capacity -= len(revisions)
                self._ack_count -= len(revisions)
                taken.append((token, self._acks.pop(token)))
        return taken

    def take_newest(self) -> QueuedVerdict[W]:
        """Take the verdict that `settle` has just queued."""
        queued = self.unsent.pop()
        _, _, waiter = queued
        self._awaited -= waiter is not None
        return queued

    def take_batch(self) -> list[QueuedVerdict[W]]:
        """Take the verdicts for one request."""
        self._queue_acks()
        batch = first_batch(self.unsent)
        for _, _, waiter in batch:
            self.unsent.popleft()
            self._awaited -= waiter is not None
        return batch


def first_batch[W](unsent: Iterable[QueuedVerdict[W]]) -> list[QueuedVerdict[W]]:
    """Return as many verdicts as fit into one request, with each event at most once."""
    batch: dict[int, QueuedVerdict[W]] = {}
    size = steps = 0
    for queued in islice(unsent, SETTLE_ITEMS_MAX):
        (revision, _token, kind, argument), verdict, _ = queued
        if verdict is not None:
            size += verdict.size_bytes + len(verdict.error or "")
            steps += verdict.steps
        if argument is not None or kind != "ack":
            steps += verdict_steps(kind, argument)
        is_too_much = size > SETTLE_BYTES_MAX or steps > CHECKPOINT_STEPS_MAX
        if revision in batch or (is_too_much and batch):
            break
        batch[revision] = queued
    return list(batch.values())


def as_verdicts(acks: Iterable[tuple[int, list[int]]]) -> list[QueuedVerdict[Any]]:
    """Convert the `leases` of a `group.ack` to items of `group.settle`."""
    return [
        ([revision, token, "ack", None], None, None)
        for token, revisions in acks
        for revision in revisions
    ]


class LeasedJobs[W](LeasedEvents[W]):
    """The leases of a worker with a fixed concurrency.

    It prefetches only jobs that it will start soon, estimated from recent run times, because other
    workers may be idle.
    """

    def __init__(self, concurrency: int, lease_s: float) -> None:
        super().__init__(concurrency, lease_s)
        self.is_idle = False  # the application is not asking for another job
        self.suspect: int | None = None  # the job beside which no other may be leased
        self.concurrency = concurrency
        self.extra_leases = 0  # for async jobs, which need no slot
        self._average_s = inf  # average run time of a job

    @property
    def should_fetch(self) -> bool:
        """Whether to fetch: a slot is empty, or half of the prefetched jobs are used up."""
        counted = self.in_flight - self.extra_leases
        has_slot = counted < self.concurrency or counted * 2 <= self.events_max
        return has_slot and not self.is_idle and self.suspect is None

    def fetch_size(self, now: float) -> int:
        """Return how many jobs to fetch now."""
        ahead = QUICK_S / self._average_s * self.concurrency
        self.events_max = self.concurrency + int(min(ahead, JOBS_AHEAD_MAX))
        self.expedite()
        wanted = self.events_max + self.extra_leases - self.in_flight
        return min(max(1, wanted), FETCH_EVENTS_MAX)

    def tokens(self) -> dict[int, int]:
        """Return the token of each job that is in flight or has an unsent verdict. Thread-safe."""
        found = {item[0]: item[1] for item, _, _ in list(self.unsent)}
        for token, lease in list(self._leases.items()):
            found |= dict.fromkeys(list(lease.revisions), token)
        return found

    def record_run_time(self, seconds: float) -> None:
        """Record the run time of a job."""
        average_s = seconds if self._average_s == inf else (self._average_s * 7 + seconds) / 8
        self._average_s = max(average_s, 1e-6)

    def set_idle(self) -> None:
        """Stop fetching until the application asks for a job, and then start without prefetch."""
        self.is_idle = True
        self._average_s = inf
