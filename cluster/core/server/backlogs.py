"""The backlogs of consumer groups, computed from this node's log and index.

A *backlog* is the events that a group has yet to finish, and its size is the *lag*. All events up
to the group's *floor* are finished, and the index counts the later ones that match its pattern. But
some of those may be finished too, or excluded by a handler's filter. So they are examined one by
one while a budget lasts, and the rest is estimated. A group that has replaced another one also
*inherits* what that one had finished.

Metrics, `cluster doctor` and descriptions of groups get a counting function from `backlog_counter`,
which calls `_count` once for each group.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import apsw

from cluster.core.access.worker_view import FilterView
from cluster.core.storage.indexing import IndexView
from hooks.configuration.definition import handler_of
from hooks.control.selection import selector_of
from hooks.replicated import failing_keys, key_feeds
from pubsub.event_summaries import SummaryCache
from pubsub.group_state import competing_tables, group_settings, inheritance, job_tables
from pubsub.group_state.group_tables import Group, load_group
from pubsub.index.backlog import EMPTY_BACKLOG, Backlog, backlog, waiting_among
from pubsub.index.event_query import IndexPart
from pubsub.lookup import EventLookup
from tremula.events.event import Event
from tremula.jobs.validation import QUEUE_PREFIX

EVENT_COST_BYTES: Final = 2_048  # examining an event costs as much as reading so many bytes
GROUP_COST_MAX: Final = 8_192  # events examined for one group; the rest is estimated
REQUEST_COST_MAX: Final = 32_768  # the same for all groups of a request
GROUP_COST_MIN: Final = 8  # what each group may use even beyond that

OpenIndex = Callable[[], IndexView]
CountBacklog = Callable[[str], Backlog]
"""Returns the events that a group has yet to finish. A queue has none: it has jobs."""


@contextmanager
def backlog_counter(state: apsw.Connection, open_index: OpenIndex) -> Iterator[CountBacklog]:
    """Yield a function that counts backlogs. It opens the index once for all groups."""
    parts: IndexView | None = None
    known: dict[str, Backlog] = {}
    reader = _BudgetedReader(state)

    def count_backlog(name: str) -> Backlog:
        nonlocal parts
        if name not in known and (group := load_group(state, name)) is not None:
            parts = parts or open_index()
            try:
                known[name] = _count(state, parts.sources, group, reader)
            except apsw.Error as error:
                parts.report_error(error)  # and count without the index
                known[name] = _count(state, [], group, reader)
        return known.get(name, EMPTY_BACKLOG)

    try:
        yield count_backlog
    finally:
        if parts is not None:
            parts.close()


def with_lag(
    state: apsw.Connection, open_index: OpenIndex, described: Sequence[dict[str, Any] | None]
) -> list[dict[str, Any]]:
    """Add `lag` to each group description."""
    with backlog_counter(state, open_index) as count_backlog:
        return [
            group | {"lag": lag_of(state, count_backlog, group["name"])}
            for group in described
            if group
        ]


def lag_of(state: apsw.Connection, count_backlog: CountBacklog, group: str) -> int:
    """Return the unfinished events of a group, or the ready and held jobs of a queue."""
    if job_tables.is_queue(state, group):
        return job_tables.count_due(state, group.removeprefix(QUEUE_PREFIX))
    return events_of(state, count_backlog, group)


def events_of(state: apsw.Connection, count_backlog: CountBacklog, group: str) -> int:
    """Count a group's unfinished events, including the keys that a hook on keys has yet to get."""
    lag = count_backlog(group).events
    if (feed := key_feeds.find(state, group)) is None:
        return lag
    return lag + failing_keys.count_held(state, feed) + key_feeds.count_remaining(state, feed)


class _BudgetedReader:
    """Reads single events, and limits what that costs for each group and for all together."""

    def __init__(self, state: apsw.Connection) -> None:
        self.summaries = SummaryCache()
        self._state = state
        self._lookup = EventLookup()
        self._events = 0
        self._cost_max = 0

    @property
    def _cost(self) -> int:
        return self._events + self._lookup.loaded_bytes // EVENT_COST_BYTES

    def begin_group(self) -> None:
        allowance = min(GROUP_COST_MAX, REQUEST_COST_MAX - self._cost)
        self._cost_max = self._cost + max(GROUP_COST_MIN, allowance)

    def has_budget(self) -> bool:
        return self._cost < self._cost_max

    def event_at(self, revision: int) -> Event | None:
        self._events += 1
        return self._lookup.event_at(self._state, revision)


def _count(
    state: apsw.Connection, sources: Sequence[IndexPart], group: Group, reader: _BudgetedReader
) -> Backlog:
    """Return the size of a group's backlog and its oldest revision.

    A competing group stores how many of the events before its cursor are unfinished, and the index
    counts the rest. A partitioned group may finish events out of order. Its events from `floor` to
    `last` are therefore examined, and only the later ones are counted by the index.
    """
    settings = group_settings.load(state, group.id)
    if settings.is_queue:
        return EMPTY_BACKLOG
    own = inheritance.stored_position(state, group)
    floor = min(own.floors)
    count_after = partial(
        backlog, state, sources, group.name, group.pattern, summaries=reader.summaries
    )
    if settings.is_competing:
        cursor, unsettled = competing_tables.progress(state, group.id)
        unread = count_after(cursor)
        return Backlog(unsettled + unread.events, floor + 1 if unsettled else unread.oldest)
    if not (matching := count_after(floor)).events:
        return EMPTY_BACKLOG
    inherited = inheritance.inherited(state, group.name, floor)
    handler = handler_of(group.name)
    selects = None if handler is None else selector_of(state, handler, FilterView(state, handler))
    # Without a filter, every matching event after the last completed one is waiting.
    last = None if selects else max(own.last_revision, inherited.last_revision)
    if last == floor:
        return matching
    reader.begin_group()

    def is_waiting(revision: int) -> bool:
        event = None if revision in own.completions else reader.event_at(revision)
        if event is None:
            return False
        key = event.topic if event.key is None else event.key
        is_completed = own.covers(key, revision) or inherited.covers(key, revision)
        return not is_completed and (selects is None or selects(event))

    found = waiting_among(
        state,
        sources,
        group,
        floor,
        last,
        summaries=reader.summaries,
        is_waiting=is_waiting,
        may_examine=reader.has_budget,
    )
    later = EMPTY_BACKLOG if last is None else count_after(last)
    return Backlog(found.events + later.events, found.oldest or later.oldest)
