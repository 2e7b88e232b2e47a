"""The context that an operation may use while it is applied.

The state machine keeps one `Apply` and calls `begin` for each log entry. An operation is a function
of that context and its own arguments. Time enters only here, as the entry's two clocks:

- `steady_ms` counts all real time, and is for TTLs and delays.
- `elapsed_ms` counts only while there is a leader, so sessions and leases survive an outage.

Durations are measured on one of them. `wall_ms` is the time of day, and may jump forwards.

Two more terms are used below. An event's *meta* is its actor, correlation id, causation id, hop
count and traceparent (`expand_meta`). A field that is "not state" is local to this node, and never
affects the result of an entry.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import Any, Final

import apsw
import msgpack

from pubsub.event_summaries import SummaryCache
from pubsub.job_extension import JobExtension
from pubsub.job_statistics import JobStatistics
from pubsub.lookup import EventLookup
from pubsub.pattern_index import PatternIndex
from pubsub.wakeups import Wakeups
from pubsub.wall_clock import NO_CORRECTION, Correction
from tremula.events.event import Event, Meta, array_header
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.values.rejection import Rejection

Run = Callable[[str, Any], Any]
JobEnded = Callable[["Apply", int, str | None], None]

Terms = tuple[int | str, str | None, Meta | None]
"""The searchable fields of an event: its topic, key and meta."""

_WARNINGS_MAX: Final = 10_000  # warnings that wait for the node to log them
_MIXED: Final = ()  # takes the place of `Terms` if the events of an entry differ in them
_topic_and_key: Final = itemgetter(0, 1)


class Apply:
    """The state and clocks of the entry being applied, and the events that it emits."""

    __slots__ = (
        "_lookup",
        "_pack",
        "_shared_terms",
        "base_revision",
        "completed_events",
        "connection",
        "copied_bytes",
        "correction",
        "elapsed_ms",
        "events_removed",
        "fed_prefixes",
        "followed_jobs",
        "full_for",
        "handled_revision",
        "hop_limit",
        "job_ended",
        "job_statistics",
        "job_waiters",
        "jobs",
        "key_revision",
        "log_index",
        "meta",
        "packed_events",
        "published",
        "published_before",
        "replaced_bytes",
        "revision",
        "run",
        "sleeper_patterns",
        "source",
        "steady_ms",
        "stops_writers",
        "summaries",
        "trimmed_to",
        "version",
        "wakeups",
        "wall_ms",
        "warnings",
        "withdrawn_patterns",
    )

    def __init__(self, connection: apsw.Connection, run: Run | None = None) -> None:
        self.connection = connection
        # The state machine's callback that applies operation `name` with `args` inside the current
        # one and returns its result. It rejects operations that may not be nested.
        self.run: Run = run or _reject_nesting
        # Called when a job completes or dies, if it has one hop and a string as its correlation id.
        # Schedules submit such jobs, and count their failures here.
        self.job_ended: JobEnded = _ignore_job_end
        # Called with `(apply, batch, revisions that stay)` before retention removes events.
        self.events_removed: Callable[[Apply, Any, frozenset[int]], None] = lambda *_: None
        # Returns whether the log's cap keeps the events that a protected group needs.
        self.stops_writers: Callable[[apsw.Connection, str], bool] = lambda *_: True
        self.full_for: list[list[str]] = []  # see `cap_sweep.full_for`
        # The key prefixes that hooks follow. This is only a quick filter: it may contain outdated
        # prefixes, so a match is checked against the tables.
        self.fed_prefixes: tuple[str, ...] = ()
        self.followed_jobs: set[int] = set()  # a filter like that, for `job_outputs`
        self.jobs = JobExtension()
        self.job_statistics = JobStatistics()
        self.warnings: deque[tuple[str, dict[str, object]]] = deque(maxlen=_WARNINGS_MAX)
        self.wakeups = Wakeups()
        # Wakes this node's tasks that wait for a change of a job, by id. It is not state.
        self.job_waiters: dict[int, list[Callable[[], None]]] = {}
        # The state machine's callback that measures the stored values that operations would free.
        self.replaced_bytes: Callable[[Any], int] = lambda operations: 0
        # The state machine's callback that returns a key's revision, which is 0 if it is absent.
        self.key_revision: Callable[[str], int | None] = lambda key: None
        # The state machine's callback that returns the `max_hops` of a handler.
        self.hop_limit: Callable[[str], int] = lambda handler: EFFECT_HOPS_MAX
        # The entry version: the feature level that all nodes supported when the leader appended the
        # current entry, 3 at the least. New behaviour must be limited to entries of the version
        # that introduced it: an older release applies the older entries too, and must reach the
        # same state.
        self.version = 3
        # The offset of the wall clock from the steady clock. A change applies from the next entry.
        self.correction: Correction = NO_CORRECTION
        self.meta: Meta | None = None  # of the current operation
        # The event whose effects are being applied. Unlike a causation id, no client can set it.
        self.handled_revision: int | None = None
        self.source: str | None = None  # the handler or group whose checkpoint is being applied
        self.summaries = SummaryCache()
        self.completed_events = 0  # by consumer groups since start: a measure of load, not state
        self._lookup = EventLookup()
        # The newest revision of each user topic, cached here until it is written to SQLite. Inside
        # `atomically`, `published` covers only its steps, and `published_before` covers the
        # enclosing operations.
        self.published: dict[str, int] = {}
        self.published_before: list[dict[str, int]] = []
        # The patterns of the groups that are suspended while idle (`sleeping`). Like
        # `fed_prefixes`, this may contain outdated ones.
        self.sleeper_patterns: PatternIndex[str] = PatternIndex()
        self.withdrawn_patterns: list[str] = []  # to be removed from `sleeper_patterns`
        self._pack: Callable[[object], bytes] = msgpack.Packer().pack
        self.begin(0, 0, 0, 0)

    def wake_job_waiters(self, job_id: int) -> None:
        for wake in self.job_waiters.get(job_id, ()):
            wake()

    def begin(self, log_index: int, steady_ms: int, elapsed_ms: int, revision: int) -> None:
        """Start an entry. `revision` is the revision of the newest event before it."""
        self.log_index = log_index
        self.steady_ms = steady_ms
        self.wall_ms = self.correction.wall_ms_at(steady_ms)
        self.elapsed_ms = elapsed_ms
        self.revision = self.base_revision = revision  # its events follow `base_revision`
        self.packed_events: list[bytes] = []  # in order; an item may hold several events
        self._shared_terms: Terms | tuple[()] = _MIXED
        self.copied_bytes = 0  # stored data that this entry writes again, as for dead letters
        self.trimmed_to = 0  # the newest revision that this entry removed or rewrote
        self.meta = None

    def emit(self, topic: int | str, key: str | None, data: object, meta: Meta | None) -> int:
        """Append an event to this entry's batch and return its revision.

        The event is packed only once, here. The hash that nodes compare, SQLite and the cache of
        recent events all use these bytes.
        """
        if self._shared_terms or not self.packed_events:  # or else they differ already
            self._track_terms((topic, key, meta))
        self.packed_events.append(self._pack((topic, key, data, meta)))
        self.revision = revision = self.revision + 1
        return revision

    def emit_all(self, events: Sequence[tuple[int | str, str | None, object, Meta | None]]) -> None:
        """Append `(topic, key, data, meta)` events that share one meta. Hot path."""
        if len(set(map(_topic_and_key, events))) == 1:
            topic, key, _, meta = events[0]
            self._track_terms((topic, key, meta))
        else:
            self._track_terms(_MIXED)
        # Packing in one call costs half as much. Drop the array header: the batch adds its own.
        header = len(array_header(len(events)))
        self.packed_events.append(self._pack(events)[header:])
        self.revision += len(events)

    def warn(self, message: str, /, **fields: object) -> None:
        """Have the node log an outcome that no caller sees. Warnings are not state."""
        self.warnings.append((message, fields))

    def _track_terms(self, terms: Terms | tuple[()]) -> None:
        if terms != self._shared_terms:
            self._shared_terms = _MIXED if self.packed_events else terms

    @property
    def shared_terms(self) -> Terms | None:
        """The terms that all events of this entry share, or None if they may differ."""
        return self._shared_terms or None

    def event_at(self, revision: int) -> Event | None:
        """Return an event of an earlier entry, or None if retention removed it."""
        return self._lookup.event_at(self.connection, revision)

    def meta_at(self, revision: int) -> Meta | None:
        """Return the meta of an event of an earlier entry, if it has one and is retained."""
        return self.metas_at([revision]).get(revision)

    def metas_at(self, revisions: Iterable[int]) -> dict[int, Meta]:
        """Like `meta_at` for many events, at half the cost."""
        return self._lookup.metas_at(self.connection, revisions)

    def forget_cached(self, revision: int) -> None:
        """Drop cached events, because one at or before this revision was rewritten."""
        self.summaries, self._lookup = SummaryCache(), EventLookup()
        self.trimmed_to = max(self.trimmed_to, revision)

    def charge(self, actor: str | None, writes: int, size: int) -> bool:
        """Count writes that the cluster makes for `actor` against its quota, if they fit."""
        return True

    def atomically(self, steps: Callable[[], Any]) -> Any:
        """Run `steps`, and roll back the state and the events if they return a Rejection."""
        revision, events, meta = self.revision, len(self.packed_events), self.meta
        execute = self.connection.execute
        execute("SAVEPOINT steps")
        published = self.published
        self.published = {}
        self.published_before.insert(0, published)
        result = steps()
        del self.published_before[0]
        if isinstance(result, Rejection):
            execute("ROLLBACK TO steps")
            self.revision = revision
            del self.packed_events[events:]
            self.meta = meta
        else:
            published.update(self.published)
        self.published = published
        execute("RELEASE steps")
        return result


def _ignore_job_end(apply: Apply, job_id: int, error: str | None) -> None:
    pass


def _reject_nesting(name: str, args: Any) -> Rejection:
    return Rejection("unknown_operation", f'no operation "{name}" can be nested here')
