"""Leases as the member of a group sees them: its session, and what it has of a competing group.

A member counts its time from when it asked for it. The cluster's count begins later, when it
applies that, so a member stops before anybody else may begin. The clock is the caller's, in any
unit; that of `LeasedEvents` counts seconds.
"""

from collections import deque
from collections.abc import Iterable
from math import inf
from typing import Any, Final, Generic, TypeVar

from pubsub.consumer_groups.cursor import Verdict
from pubsub.consumer_groups.steps import verdict_steps
from pubsub.limits import CHECKPOINT_STEPS_MAX, FETCH_EVENTS_MAX, SETTLE_ITEMS_MAX

LINGER_S: Final = 0.02
"""A verdict that nobody waits for may wait so long for company."""
SETTLE_EVENTS: Final = 256
"""With so many a settle goes at once."""
JOBS_AHEAD_MAX: Final = 256
"""So many jobs may a member have that it has not begun; those of one that dies are held up."""
QUICK_S: Final = 0.25
"""A member that handles so quickly what it had room for may have twice as much in hand."""
SETTLE_BYTES_MAX: Final = 2 * 1024 * 1024

W = TypeVar("W")

Said = tuple[list[Any], Verdict | None, W | None]
"""A word about an event: `[revision, token, verdict, argument]` as `group.settle` has it, its
effects, and whoever waits for the answer."""


class Lease:
    """The time for which a member may work."""

    __slots__ = ("length", "until")

    def __init__(self, length: float) -> None:
        self.length = length
        self.until = 0.0

    def renew(self, asked_at: float) -> None:
        """The cluster granted what was asked for at this time; answers may come in any order."""
        self.until = max(self.until, asked_at + self.length)

    def end(self) -> None:
        """It is over before its time."""
        self.until = 0.0


class EventsLease(Lease):
    """The events of one fetch that are in hand."""

    __slots__ = ("is_extending", "revisions")

    def __init__(self, length: float, revisions: Iterable[int]) -> None:
        super().__init__(length)
        self.revisions = dict.fromkeys(revisions)
        self.is_extending = False


class LeasedEvents(Generic[W]):
    """The events that a member of a competing group has in hand, and what it has yet to say."""

    def __init__(self, events_max: int, lease_s: float, *, grows_to: int = 0) -> None:
        """`grows_to`: a quick member may have up to so many in hand, a slow one `events_max`."""
        self.events_max = events_max
        self._events_least, self._events_most = events_max, max(events_max, grows_to)
        self._taken_at = inf  # when it got the events that it handles now
        self.lease_s = lease_s
        self.in_hand = 0
        self.unsaid: deque[Said[W]] = deque()
        self._leases: dict[int, EventsLease] = {}  # by token
        self._unsaid_at = inf  # since when the first of them waits
        self._awaited = 0  # how many of them somebody waits for

    @property
    def has_room(self) -> bool:
        """Whether to fetch: half of what may be in hand is free."""
        return self.in_hand * 2 <= self.events_max

    def room(self, now: float) -> int:
        """How many events to fetch now. What is unsaid is due with that: it makes room for them."""
        if self._taken_at < inf:
            is_quick = now - self._taken_at < QUICK_S
            fitting = self.events_max * 2 if is_quick else self.events_max // 2
            self.events_max = min(self._events_most, max(self._events_least, fitting))
            self._taken_at = inf
        if self.unsaid:
            self._unsaid_at = -inf
        return max(1, self.events_max - self.in_hand)

    def take(
        self, token: int, asked_at: float, revisions: Iterable[int], now: float
    ) -> EventsLease:
        """Take the events of one fetch in hand."""
        lease = EventsLease(self.lease_s, revisions)
        lease.renew(asked_at)
        self._taken_at = now
        if lease.revisions:
            self._leases[token] = lease
            self.in_hand += len(lease.revisions)
        return lease

    def holds(self, token: int, lease: object, now: float) -> bool:
        """Whether what was taken under this lease is still the member's."""
        known = self._leases.get(token)
        return known is lease and known is not None and now < known.until

    def settle(self, lease: object, said: Said[W], now: float) -> bool:
        """Let go of an event with a last word (`say`); raises KeyError when it is not the member's
        any more. HOT."""
        revision, token, _, _ = said[0]
        known = self._leases[token]
        if known is not lease:
            raise KeyError(token)
        del known.revisions[revision]
        if not known.revisions:
            del self._leases[token]
        self.in_hand -= 1
        return self.say(said, now)

    def say(self, said: Said[W], now: float) -> bool:
        """Note what is to be said of an event, in hand or not; whether `due_at` is another now. The
        time counts only while nothing else is `unsaid`. HOT."""
        unsaid = self.unsaid
        if not unsaid:
            self._unsaid_at = now
        unsaid.append(said)
        if said[2] is not None:
            self._awaited += 1
            return True
        return len(unsaid) in (1, SETTLE_EVENTS)

    def void(self) -> None:
        """The session is over: nothing in hand is the member's any more. What was said of it may
        still count: the cluster knows."""
        self._leases.clear()
        self.in_hand = 0

    def extend(self, now: float) -> bool:
        """Ask for more time where half of it is over; whether there was any such lease."""
        due = [
            (token, lease)
            for token, lease in self._leases.items()
            if lease.until - now <= lease.length / 2 and not lease.is_extending
        ]
        for token, lease in due:
            lease.is_extending = True
            for revision in lease.revisions:
                self.say(([revision, token, "extend", None], None, None), now)
        return bool(due)

    def extended(self, token: int, asked_at: float) -> None:
        """The cluster granted more time."""
        if (lease := self._leases.get(token)) is not None:
            lease.renew(asked_at)
            lease.is_extending = False

    def due_at(self, *, is_ending: bool = False) -> float:
        """When the next settle is due."""
        if not self.unsaid:
            return inf
        if self._awaited or is_ending or len(self.unsaid) >= SETTLE_EVENTS:
            return 0.0
        return self._unsaid_at + LINGER_S

    def gather(self, now: float) -> list[Said[W]]:
        """Take as much as fits into one settle, each event once."""
        batch: list[Said[W]] = []
        named: dict[int, None] = {}
        size = steps = 0
        while self.unsaid and len(batch) < SETTLE_ITEMS_MAX:
            item, verdict, waiter = self.unsaid[0]
            if verdict is not None:
                size += verdict.size_bytes + len(verdict.error or "")
                steps += verdict.steps
            if item[3] is not None or item[2] != "ack":
                steps += verdict_steps(item[2], item[3])
            is_too_much = size > SETTLE_BYTES_MAX or steps > CHECKPOINT_STEPS_MAX
            if item[0] in named or (batch and is_too_much):
                break
            named[item[0]] = None
            self._awaited -= waiter is not None
            batch.append(self.unsaid.popleft())
        self._unsaid_at = now
        return batch


class LeasedJobs(LeasedEvents[W]):
    """Those of a member that works on so many jobs at a time. Beside these it has only what it will
    begin at once, judged by how long the last ones took: others may be idle."""

    def __init__(self, concurrency: int, lease_s: float) -> None:
        super().__init__(concurrency, lease_s)
        self.is_resting = False  # nobody asks for the next job
        self._concurrency = concurrency
        self._usual_s = inf  # that a job takes

    @property
    def has_room(self) -> bool:
        """Whether to fetch: no place stays empty, and what is ahead comes in few rounds."""
        has_place = self.in_hand < self._concurrency or self.in_hand * 2 <= self.events_max
        return has_place and not self.is_resting

    def room(self, now: float) -> int:
        """How many jobs to fetch now."""
        ahead = QUICK_S / self._usual_s * self._concurrency
        self.events_max = self._concurrency + int(min(ahead, JOBS_AHEAD_MAX))
        self._taken_at = inf
        return min(super().room(now), FETCH_EVENTS_MAX)

    def say(self, said: Said[W], now: float) -> bool:
        """See `LeasedEvents`. The last word about the last job in hand has no company to wait for,
        and somebody may wait for the job's end. HOT."""
        is_due = super().say(said, now)
        if self.in_hand:
            return is_due
        self._unsaid_at = -inf
        return True

    def took(self, seconds: float) -> None:
        """A job took so long."""
        usual_s = seconds if self._usual_s == inf else (self._usual_s * 7 + seconds) / 8
        self._usual_s = max(usual_s, 1e-6)

    def rest(self) -> None:
        """Fetch nothing until somebody asks, and then nothing ahead."""
        self.is_resting = True
        self._usual_s = inf
