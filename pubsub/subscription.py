"""A subscription, which decides which events a reader gets next. It does no I/O.

The caller pumps it when events are applied or credits arrive, and sends the result. Every matching
event is delivered once and in order. Deliveries are numbered consecutively, so a reader can verify
that it missed none. Across reconnects, delivery is at least once: a reader resumes after the last
revision that it processed.

*Credits* are the number of events that the reader will still accept. A *bookmark* reports how far
the log was read without a match, so that the reader can resume from there.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from pubsub.log import Compacted, has_gap
from tremula.events.event import Event, JobData
from tremula.events.topics import Pattern
from tremula.limits.events import BOOKMARK_REVISIONS, CREDITS_MAX, READ_BYTES_MAX


class EventSource(Protocol):
    """The log of a node, both in memory and on disk."""

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Read events like `pubsub.log.read`. The result is empty at the head."""
        ...

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """Check for removed events like `pubsub.retention.compacted`."""
        ...


class PumpResult(NamedTuple):
    """The result of one pump, to be sent to the reader."""

    first_number: int  # the delivery number of events[0]; the others are consecutive
    events: list[Event]
    bookmark: int | None  # all events up to this revision were examined: resume after it
    compacted: Compacted | None  # set if the subscription ended because retention overtook it
    more: bool  # pump again: the end of the log was not reached and credits remain


class Subscription:
    """One reader's position in the log, and its remaining credits."""

    __slots__ = (
        "_compacted", "_intact_from", "_reported_revision", "credits", "delivered", "key_prefix",
        "next_revision", "pattern", "queue",
    )  # fmt: skip

    def __init__(
        self,
        pattern: Pattern,
        from_revision: int,
        credits: int = 0,
        intact_from: int | None = None,
        key_prefix: str = "",
        queue: str | None = None,
    ) -> None:
        """Start at `from_revision`. With a `key_prefix`, only events with such keys match.

        With a `queue`, only its events match. The pattern must then match only job events.
        No event may be missing from `intact_from` on, which defaults to `from_revision`. Before
        that revision, the reader accepts whatever retention has left.
        """
        self.pattern = pattern
        self.key_prefix = key_prefix
        self.queue = queue
        self._intact_from = from_revision if intact_from is None else intact_from
        self.next_revision = from_revision
        self.delivered = 0
        self.credits = 0
        self._reported_revision = from_revision - 1  # the last position reported to the reader
        self._compacted: Compacted | None = None
        self.grant(credits)

    def grant(self, credits: int) -> None:
        """Allow `credits` more events, up to a total of `CREDITS_MAX`."""
        self.credits = min(CREDITS_MAX, self.credits + max(0, credits))

    def skip_to(self, up_to_revision: int) -> None:
        """Skip events up to a revision. The caller has checked that none of them match."""
        self.next_revision = max(self.next_revision, up_to_revision + 1)

    def pump(
        self,
        source: EventSource,
        limit: int,
        bytes_max: int = READ_BYTES_MAX,
        is_published: Callable[[str], bool] | None = None,
    ) -> PumpResult:
        """Examine up to `limit` events and return those that match, while credits last.

        The limit counts examined events and not matches, so a subscription to a rare topic takes no
        more of the node's time than any other. An unpublished topic is treated as a mismatch: it
        uses no delivery number and no credit.
        """
        first_number = self.delivered + 1
        if self._compacted is not None or self.credits == 0:
            return PumpResult(first_number, [], None, self._compacted, False)
        found = source.read_events(self.next_revision, limit, bytes_max)
        if has_gap(found, self.next_revision):
            start = max(self.next_revision, self._intact_from)
            self._compacted = source.compacted(self.pattern.text, start)
            if self._compacted is not None:
                return PumpResult(first_number, [], None, self._compacted, False)
        matches = self.pattern.matches
        if is_published is not None:
            matches = _both(matches, is_published)
        events: list[Event] = []
        left = self.credits
        prefix, queue = self.key_prefix, self.queue
        for event in found:
            if (
                matches(event.topic)
                and (not prefix or (event.key or "").startswith(prefix))
                and (queue is None or event.data[JobData.QUEUE] == queue)
            ):
                if not left:
                    break
                left -= 1
                events.append(event)
            self.next_revision = event.revision + 1
        self.credits = left
        self.delivered += len(events)
        if events:
            self._reported_revision = events[-1].revision
        due = self.next_revision - 1 - self._reported_revision >= BOOKMARK_REVISIONS
        return PumpResult(
            first_number, events, self.bookmark() if due else None, None, bool(found) and left > 0
        )

    def bookmark(self) -> int | None:
        """Return the revision that the reader has reached, unless it was already reported."""
        reached = self.next_revision - 1
        if reached <= self._reported_revision:
            return None
        self._reported_revision = reached
        return reached


def _both(one: Callable[[str], bool], other: Callable[[str], bool]) -> Callable[[str], bool]:
    return lambda topic: one(topic) and other(topic)
