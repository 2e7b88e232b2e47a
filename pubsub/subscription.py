"""A subscription, which decides which events a reader gets next. It does no I/O.

The caller pumps it when events are applied or credits arrive, and sends the result. Every matching
event is delivered once and in order. Deliveries are numbered consecutively, so a reader can verify
that it missed none. Across reconnects, delivery is at least once: a reader resumes after the last
revision that it processed.

*Credits* are the number of events that the reader will still accept. A *bookmark* reports how far
the log was read without a match, so that the reader can resume from there.

A reader of one key does not read the events of other keys. The caller notes the new revisions that
match, even while the reader lags. So it searches the event index only for a fixed range of older
ones, and catches up however fast the log grows.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from pubsub.log import Compacted, has_gap, read_one
from tremula.events.event import Event, JobData
from tremula.events.topics import Pattern
from tremula.limits.events import BOOKMARK_REVISIONS, CREDITS_MAX, READ_BYTES_MAX

KEY_SCAN_EVENTS_MAX: Final = 256
"""The lag up to which a reader of one key scans the log. That is as fast as a lookup."""
NOTED_MATCHES_MAX: Final = 256  # revisions that a reader of one key need not search for


class EventSource(Protocol):
    """The log of a node, both in memory and on disk."""

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Read events like `pubsub.log.read`. The result is empty at the head."""
        ...

    def read_key(
        self, pattern: Pattern, key: str, from_revision: int, events_max: int, bytes_max: int
    ) -> tuple[list[Event], int]:
        """Search briefly for the events of a key. Return them, and the revision to continue at."""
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
        "_compacted", "_intact_from", "_matches", "_reported_revision", "credits", "delivered",
        "key", "key_prefix", "next_revision", "noted_after", "pattern", "queue",
    )  # fmt: skip

    def __init__(
        self,
        pattern: Pattern,
        from_revision: int,
        credits: int = 0,
        intact_from: int | None = None,
        key_prefix: str = "",
        queue: str | None = None,
        key: str | None = None,
    ) -> None:
        """Start at `from_revision`. With a `key` or a `key_prefix`, only such events match.

        With a `queue`, only its events match. The pattern must then match only job events.
        No event may be missing from `intact_from` on, which defaults to `from_revision`. Before
        that revision, the reader accepts whatever retention has left.
        """
        self.pattern = pattern
        self.key = key
        self.key_prefix = key_prefix
        self.queue = queue
        self._intact_from = from_revision if intact_from is None else intact_from
        self.next_revision = from_revision
        self.noted_after = 2**63  # the caller passes each later match to `note_match`
        self._matches: list[int] = []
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

    def note_match(self, revision: int) -> None:
        """Record that a new event has this reader's key, and matches its pattern. Hot path."""
        if len(self._matches) >= NOTED_MATCHES_MAX:
            self.noted_after = self._matches[-1]
            self._matches.clear()
        self._matches.append(revision)

    def pump(
        self,
        source: EventSource,
        limit: int,
        bytes_max: int = READ_BYTES_MAX,
        is_published: Callable[[str], bool] | None = None,
        unchecked_to: int = 0,
    ) -> PumpResult:
        """Examine up to `limit` events and return those that match, while credits last.

        The limit counts examined events and not matches, so a subscription to a rare topic takes no
        more of the node's time than any other. An unpublished topic is treated as a mismatch: it
        uses no delivery number and no credit. Up to `unchecked_to`, the caller may have failed to
        note a match.
        """
        first_number = self.delivered + 1
        if self._compacted is not None or self.credits == 0:
            return PumpResult(first_number, [], None, self._compacted, False)
        found, searched_to, may_have_lost = self._read(source, limit, bytes_max, unchecked_to)
        if may_have_lost:
            start = max(self.next_revision, self._intact_from)
            self._compacted = source.compacted(self.pattern.text, start)
            if self._compacted is not None:
                return PumpResult(first_number, [], None, self._compacted, False)
        matches = self.pattern.matches
        if is_published is not None:
            matches = _both(matches, is_published)
        events: list[Event] = []
        left = self.credits
        key, prefix, queue = self.key, self.key_prefix, self.queue
        for event in found:
            if (
                (key is None or event.key == key)
                and matches(event.topic)
                and (not prefix or (event.key or "").startswith(prefix))
                and (queue is None or event.data[JobData.QUEUE] == queue)
            ):
                if not left:
                    break
                left -= 1
                events.append(event)
            self.next_revision = event.revision + 1
        has_advanced = bool(found) or searched_to >= self.next_revision
        self.skip_to(searched_to)
        self.credits = left
        self.delivered += len(events)
        if events:
            self._reported_revision = events[-1].revision
        due = self.next_revision - 1 - self._reported_revision >= BOOKMARK_REVISIONS
        return PumpResult(
            first_number, events, self.bookmark() if due else None, None, has_advanced and left > 0
        )

    def _read(
        self, source: EventSource, limit: int, bytes_max: int, unchecked_to: int
    ) -> tuple[list[Event], int, bool]:
        """Return the events to examine, the revision up to which an index was searched (or 0), and
        whether retention may have removed a matching event."""
        first = self.next_revision
        if self.key is not None:
            matches, wanted = self._matches, min(limit, self.credits)
            del matches[: bisect_left(matches, first)]
            unnoted = max(self.noted_after, unchecked_to) + 1 - first
            if unnoted <= 0 and (found := _read_each(source, matches[:wanted], bytes_max)):
                return found, 0, False
            if unnoted > KEY_SCAN_EVENTS_MAX:
                found, end = source.read_key(self.pattern, self.key, first, wanted, bytes_max)
                return found, end - 1, True
        found = source.read_events(first, limit, bytes_max)
        return found, 0, has_gap(found, first)

    def bookmark(self) -> int | None:
        """Return the revision that the reader has reached, unless it was already reported."""
        reached = self.next_revision - 1
        if reached <= self._reported_revision:
            return None
        self._reported_revision = reached
        return reached


def _read_each(source: EventSource, revisions: list[int], bytes_max: int) -> list[Event]:
    """Read events by revision, up to the size limit or the first one that retention removed."""
    found: list[Event] = []
    for revision in revisions:
        event = read_one(source.read_events, revision)
        if event is None or (found and event.size_bytes > bytes_max):
            break
        found.append(event)
        bytes_max -= event.size_bytes
    return found


def _both(one: Callable[[str], bool], other: Callable[[str], bool]) -> Callable[[str], bool]:
    return lambda topic: one(topic) and other(topic)
