"""The story of one key: its events, the hooks that handled each, their writes, and its timers.

No table records this, so it is reconstructed. The event index finds the key's events. For each of
them, a second query finds the events that name it as their cause: the writes of hooks, and reports
of failures. Each handler's consumer groups then show whether the event is pending, dead-lettered or
done. The state `ended` means that the group has passed the event, but the hook may not have run for
it.

An *addressed* event, such as a call or a redelivery, goes to one group only. The `Viewer` hides
what the caller may not read. story_jobs.py adds the key's runs and jobs.
"""

from collections.abc import Iterator
from functools import cache, partial
from typing import Any, Final

import apsw

from cluster.core.access.event_permissions import needs_for_pattern
from cluster.core.access.worker_view import FilterView
from cluster.core.machine.access.grants import Need
from cluster.core.server.caller import Caller
from cluster.core.server.context import ReadContext
from cluster.core.server.event_store import with_index
from cluster.features.handlers.call_outcomes import CallOutcomes
from cluster.features.handlers.views import story_jobs
from cluster.features.handlers.views.viewer import SUBMITTED, Viewer
from cluster.features.stuck.timer_states import COLUMNS, TimerStates
from hooks.configuration.definition import HandlerDefinition, handler_of
from hooks.control.explain import REGISTERED
from hooks.control.group_state import FAILED, find_replacement
from hooks.control.selection import selector_of
from hooks.replicated import handler_groups, registrations
from hooks.replicated.completion import RETRY
from pubsub import group_reads, log
from pubsub.group_state.call_summaries import CallSummaries
from pubsub.group_state.heirs import is_addressed_to
from pubsub.index import event_query
from pubsub.index.event_query import Filter, IndexPart, MatchPage
from pubsub.lookup import EventLookup
from tremula.events import addressing, sources
from tremula.events.event import ERASED_TEXT, Event, FailedData, GroupData, JobData, RegisteredData
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.events.topics import compiled
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits import events as limits
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery

Row = dict[str, Any]

_PENDING: Final = ("pending", None)
_ENTRIES_DEFAULT: Final = 20
_KEY_KINDS: Final = {
    **dict(zip(addressing.KEY_CHANGES, ("write", "delete", "expiry"), strict=True)),
    KEY_CHANGED: "change",
}
_KINDS: Final = {
    **_KEY_KINDS,
    addressing.CALLED: "call",
    addressing.TIMER_FIRED: "timer",
    addressing.REPLAYED: "redelivery",
    addressing.REDRIVEN: "redelivery",
    SUBMITTED: "job",
}


def read(
    context: ReadContext,
    caller: Caller,
    key: str,
    before: int | None,
    limit: int | None,
    state: apsw.Connection,
) -> Row:
    """Serve `hooks.story`, in a thread."""
    grants = caller.authorizer.admitted.grants
    viewer = Viewer(state, grants)
    last = limits.INTEGER_MAX if before is None else before - 1
    size = min(limit or _ENTRIES_DEFAULT, limits.STORY_ENTRIES_MAX)
    entries, older = with_index(
        context.node, lambda _, index: _Reader(state, index, viewer).page(key, last, size), state
    )
    outcomes = CallOutcomes(state, context.node.machine.states[CallSummaries], caller)
    for entry in entries:
        if entry["kind"] == "call":
            if run := _calling_run(state, viewer, entry["revision"]):
                entry["run"] = run
            for handling in entry["handled"]:
                outcomes.add_to(handling, entry["revision"], is_done=handling["state"] == "done")
    timers = _timers(state, TimerStates(context.node, state), viewer, key)
    jobs, jobs_before = story_jobs.page(state, grants, key, last, size)
    return {
        "key": key,
        "entries": entries,
        "before": older,
        "timers": timers,
        "jobs": jobs,
        "jobs_before": jobs_before,
    }


class _Reader:
    """Reads one page of a story."""

    def __init__(self, state: apsw.Connection, index: list[IndexPart], viewer: Viewer) -> None:
        self._state = state
        self._index = index
        self._viewer = viewer
        self._lookup = EventLookup()
        self._definitions = viewer.definitions(registrations.resident_names(state))
        self._selector_of = cache(lambda name: selector_of(state, name, FilterView(state, name)))
        self._first_revisions: dict[str, int] = {}  # of handlers that are newer than the page

    def page(self, key: str, last: int, size: int) -> tuple[list[Row], int | None]:
        """Return the newest entries up to a revision, and `before` for the next page."""
        found = event_query.query(
            self._state,
            self._index,
            Filter(key=key, accepts=self._is_shown),
            1,
            last,
            limit=size + 1,
            bytes_max=limits.READ_BYTES_MAX,
            examined_max=limits.QUERY_EXAMINED_MAX,
            descending=True,
        )
        if found.events:
            self._load_first_revisions(found.events[-1])
        entries: list[Row] = []
        for event in found.events:
            is_costly = self._lookup.loaded_bytes > limits.VIEW_BYTES_MAX
            if len(entries) == size or (entries and is_costly):
                return entries, event.revision + 1
            entries.append(self._entry(event))
        return entries, None if found.next_revision is None else found.next_revision + 1

    def _following(self, event: Event, wanted: Filter, last: int = limits.INTEGER_MAX) -> MatchPage:
        """Return a bounded page of the matching events after `event`."""
        return event_query.query(
            self._state,
            self._index,
            wanted,
            event.revision + 1,
            last,
            limit=limits.STORY_ROWS_MAX,
            bytes_max=limits.READ_BYTES_MAX,
            examined_max=limits.STORY_EXAMINED_MAX,
        )

    def _load_first_revisions(self, oldest: Event) -> None:
        """Find the handlers that were registered after an event, and so never got older ones."""
        wanted = Filter(
            compiled(REGISTERED),
            accepts=lambda each: each.data[RegisteredData.CHANGE] == "registered",
        )
        for event in self._following(oldest, wanted).events:
            definition = self._definitions.get(event.data[RegisteredData.HANDLER])
            if definition is not None and definition.start != "earliest":
                start = definition.start if isinstance(definition.start, int) else event.revision
                self._first_revisions[definition.name] = start

    def _delivery(self, event: Event) -> Delivery:
        """Return the event as the handler to which it is addressed gets it, or as any does."""
        if event.topic not in addressing.ADDRESSED:
            return to_delivery(event)
        original = to_redelivery(event, partial(self._lookup.event_at, self._state))
        return original or to_delivery(event)

    def _is_shown(self, event: Event) -> bool:
        if event.topic == KEY_CHANGED:
            handler = handler_of(event.data[GroupData.GROUP]) or ""
            if _accompanies_write(event) or not self._viewer.sees_handler(handler):
                return False
        return self._viewer.may_read(self._delivery(event).event)

    def _is_shown_or_failure(self, event: Event) -> bool:
        """Accept visible writes, and all failures: a reader of an event may see its errors."""
        return event.topic == FAILED or self._is_shown(event)

    def _describe(self, event: Event) -> Row:
        delivery = self._delivery(event)
        topic = delivery.topic
        if event.topic == SUBMITTED:
            topic = f"{event.data[JobData.QUEUE]}/{event.data[JobData.NAME]}"
        source = self._lookup.source_at(self._state, event.revision)
        return {
            "revision": event.revision,
            "time_ms": event.wall_ms,
            "kind": _KINDS.get(event.topic, "event"),
            "topic": None if event.topic in _KEY_KINDS else topic,
            "key": event.key,
            "text": _text_of(delivery.event),
            "actor": event.actor,
            "source": source if source and self._viewer.sees_source(source) else None,
        }

    def _entry(self, event: Event) -> Row:
        """Describe one event of the key, with what each handler did with it."""
        handled: list[Row] = []
        more_writes = False
        for delivered in (event, *self._changes_of(event)):
            wanted = Filter(causation_id=delivered.revision, accepts=self._is_shown_or_failure)
            caused = self._following(delivered, wanted)
            more_writes |= caused.next_revision is not None
            handled += self._handlings(delivered, caused)
        return {**self._describe(event), "handled": handled, "more_writes": more_writes}

    def _changes_of(self, write: Event) -> list[Event]:
        """Return the events that bring a write to hooks on keys. They follow it in its entry."""
        if write.topic not in addressing.KEY_CHANGES:
            return []
        batch = log.batch_range_at(self._state, write.revision)
        assert batch is not None, "the write was read from this snapshot"

        def is_of_write(change: Event) -> bool:
            revision = KeyChange.of(change.data).revision
            return revision == write.revision and _accompanies_write(change)

        wanted = Filter(compiled(KEY_CHANGED), write.key, accepts=is_of_write)
        return self._following(write, wanted, batch[1] - 1).events

    def _handlings(self, event: Event, caused: MatchPage) -> Iterator[Row]:
        """Yield a row for each handler that gets an event, or has left a trace of it.

        `caused` has the events that this event caused. A handler's state comes from three sources,
        where a later one wins: its writes, its consumer groups, and its reported failures.
        """
        delivery = self._delivery(event)
        writes: dict[str, list[Row]] = {}
        for write in map(self._describe, filter(self._is_shown, caused.events)):
            if (write["source"] or "").startswith(sources.HOOK):
                writes.setdefault(sources.name_in(write["source"]), []).append(write)
        outcomes: dict[str, tuple[str, str | None]] = dict.fromkeys(writes, ("done", None))
        for name, definition in self._definitions.items():
            if outcome := self._outcome(definition, event, delivery, has_written=name in writes):
                outcomes[name] = outcome
        for failure in self._failures(event, delivery, caused):
            name = failure.data[FailedData.HANDLER]
            revision = failure.data[FailedData.REVISION]
            verdict = failure.data[FailedData.VERDICT]
            has_recovered = verdict == RETRY and outcomes.get(name, _PENDING) != _PENDING
            if revision == event.revision and self._viewer.sees_handler(name) and not has_recovered:
                outcomes[name] = verdict, failure.data[FailedData.ERROR]
        for name, (state, error) in sorted(outcomes.items()):
            current = self._definitions.get(name)
            yield {
                "handler": name,
                "function": current and current.function_of(delivery.topic),
                "state": state,
                "error": error,
                "writes": writes.get(name, []),
            }

    def _failures(self, event: Event, delivery: Delivery, caused: MatchPage) -> list[Event]:
        """Return the reports of an event's failures. Those of a redelivery name its original."""
        if delivery.replayed or caused.next_revision is not None:
            wanted = Filter(compiled(FAILED), causation_id=delivery.event.revision)
            caused = self._following(event, wanted)
        return [each for each in caused.events if each.topic == FAILED]

    def _outcome(
        self, definition: HandlerDefinition, event: Event, delivery: Delivery, *, has_written: bool
    ) -> tuple[str, str | None] | None:
        """Return an event's state and error in a handler's groups, or None if none gets it."""
        receivers = self._receivers(definition, event, delivery)
        if not receivers:
            return None
        for group in receivers:
            for letter in group_reads.dead_letters(self._state, group, event.revision - 1, 1):
                if letter["revision"] == event.revision:
                    return "dead_letter", letter["error"]
            revision, _ = find_replacement(self._state, group, delivery)
            if not group_reads.is_completed(self._state, group, delivery.order_key, revision):
                return _PENDING
        if has_written:
            return "done", None
        if event.revision < self._first_revisions.get(definition.name, 0):
            return None
        registered = registrations.find(self._state, definition.name)
        had_other_policy = registered is not None and event.revision < registered.revision
        may_coalesce = definition.debounce_ms or definition.throttle_ms
        is_uncertain = event.topic in addressing.CARRIERS or had_other_policy or may_coalesce
        return "ended" if is_uncertain else "done", None

    def _receivers(
        self, definition: HandlerDefinition, event: Event, delivery: Delivery
    ) -> list[str]:
        """Return the groups of a handler that get an event."""
        name = definition.name
        gets_topic = definition.gets_events and definition.matches(delivery.topic)
        if not (definition.keys is not None if delivery.is_change else gets_topic):
            return []
        own = handler_groups.of_handler(self._state, name)
        if event.topic in addressing.ADDRESSED:
            return [each for each in own if is_addressed_to(self._state, event, each)]
        selects = self._selector_of(name)
        if selects is not None and not selects(event):
            return []
        return [each for each, used in handler_groups.usage(self._state, name, own).items() if used]


def _calling_run(state: apsw.Connection, viewer: Viewer, call_id: int) -> Row | None:
    """Return the workflow run whose journal has a call, if the viewer may read its queue."""
    found = state.execute(
        "SELECT g.name, j.name, j.id FROM workflow_calls AS c CROSS JOIN jobs AS j ON j.id = run"
        " CROSS JOIN consumer_groups AS g ON g.id = group_id WHERE c.id = ?",
        (call_id,),
    ).get
    if found is None:
        return None
    group, name, job_id = found
    queue = group.removeprefix(QUEUE_PREFIX)
    is_readable = viewer.allows(Need("jobs.read", queue))
    return {"queue": queue, "name": name, "id": job_id} if is_readable else None


def _accompanies_write(event: Event) -> bool:
    """Return whether a change was emitted with its write, and not by a pass or a retry."""
    change = KeyChange.of(event.data)
    return change.reason != "existing" and change.revision >= event.revision - event.ordinal


def _text_of(event: Event) -> str | None:
    if event.is_erased:
        return ERASED_TEXT
    content = event.value if event.is_system else event.payload
    if content is None:
        return None
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return f"({len(content)} bytes)"
    shown = text[: limits.STORY_TEXT_CHARS_MAX]
    return text if shown == text else f"{shown}…"


def _timers(state: apsw.Connection, states: TimerStates, viewer: Viewer, key: str) -> list[Row]:
    query = (
        f"SELECT {COLUMNS} FROM timers INDEXED BY timers_by_name"
        " WHERE owner = ? AND key = ? LIMIT ?"
    )
    owners: list[Any] = state.execute("SELECT id, group_name FROM timer_owners").fetchall()
    timers: list[Row] = []
    for owner, group in owners:
        handler = handler_of(group or "")
        if handler is not None and viewer.sees_handler(handler):
            rows = state.execute(query, (owner, key, limits.STORY_ROWS_MAX))
            timers += ({**states.describe(handler, row), "handler": handler} for row in rows)
    readable = (each for each in timers if viewer.allows(*needs_for_pattern(each["topic"])))
    return sorted(readable, key=lambda each: each["due_ms"])[: limits.STORY_ROWS_MAX]
