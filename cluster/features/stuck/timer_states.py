"""Whether each timer can still run, for listings and counts. Use it in a thread.

No table records this, because a deploy, a seek or retention can change it for a million timers at
once. It is derived from the handler's policy, its position and its dead letters. A *stuck* timer
does not run unless an operator or a deploy changes something.
"""

from collections import Counter
from collections.abc import Sequence
from functools import cache, cached_property, lru_cache, partial
from typing import Any, Final

import apsw

from cluster.core.server.context import ReadContext
from cluster.core.server.event_store import with_index
from cluster.core.server.listings import page_size
from cluster.core.server.node import ServedNode
from hooks.configuration.definition import group_name
from hooks.replicated import callable_hooks, handler_groups, registrations, worker_hooks
from pubsub import history, log
from pubsub.group_state import group_settings, inheritance, timer_table
from pubsub.group_state.group_tables import load_group
from pubsub.group_state.inheritance import GroupPosition
from pubsub.index import event_query
from pubsub.wall_clock import OFFSET
from tremula.events.addressing import REDRIVEN, fired_revision
from tremula.events.calls import STUCK_TIMER_STATES
from tremula.events.topics import compiled, pattern_covers
from tremula.limits import events as limits
from tremula.requests.types.handlers import Timer, TimerState
from tremula.values.rejection import Rejection

COLUMNS: Final = f"id, nullif(key, ''), name, topic, due_ms + {OFFSET}, revision"


class TimerStates:
    """Derives the states of timers from one snapshot."""

    def __init__(self, node: ServedNode, connection: apsw.Connection) -> None:
        self._node = node
        self._connection = connection
        self._definition_for = lru_cache(partial(callable_hooks.find, connection))
        self._position_of = cache(partial(position_of, connection))
        self._is_suspended = cache(partial(_is_suspended, connection))
        self._redrives: dict[str, dict[int, int]] = {}  # by handler

    def describe(self, handler: str, row: Sequence[Any]) -> Timer:
        """Return a timer as it is listed, given its `COLUMNS`."""
        timer_id, key, name, topic, due_ms, revision = row
        return Timer(
            id=timer_id,
            key=key,
            name=name,
            topic=topic,
            due_ms=due_ms,
            revision=revision,
            state=self._state_of(handler, topic, key, revision),
        )

    def count_stuck(self, handler: str) -> Counter[str]:
        """Count by state. Timers that have not fired are read only if a deploy affects them."""
        counts: Counter[str] = Counter()
        outdated = outdated_owners(self._connection, handler)
        for owner in timer_table.owners_of(self._connection, group_name(handler)):
            query = (
                "SELECT topic, key, revision, 1 FROM timers INDEXED BY timers_fired"
                " WHERE revision IS NOT NULL AND owner = ?1"
            )
            if owner in outdated:
                query += (
                    " UNION ALL SELECT topic, NULL, NULL, count(*) FROM timers"
                    " WHERE revision IS NULL AND owner = ?1 GROUP BY topic"
                )
            for topic, key, revision, count in self._connection.execute(query, (owner,)):
                state = self._state_of(handler, topic, key, revision)
                if state in STUCK_TIMER_STATES:
                    counts[state] += count
        return counts

    def _state_of(self, handler: str, topic: str, key: str | None, fired: int | None) -> TimerState:
        definition = self._definition_for(handler, topic)
        receiver = handler if definition is None else definition.name
        if fired is not None and fired in self._dead:
            return "dead_letter"
        if fired is not None and self._is_missed(receiver, key or topic, fired):
            return "missed"
        if definition is None or callable_hooks.timer_problem(definition, topic):
            return "no_function"
        if self._is_suspended(receiver):
            return "suspended"
        return "pending" if fired is None else "fired"

    @cached_property
    def _dead(self) -> set[int]:
        rows = self._connection.execute("SELECT fired FROM dead_letter_timers")
        return {fired for (fired,) in rows}

    @cached_property
    def _first_revision(self) -> int:
        return log.first_revision(self._connection)

    def _is_missed(self, handler: str, order_key: str, fired: int) -> bool:
        """Return whether the handler will get neither a timer's event nor a redrive of it."""
        position = self._position_of(handler)
        if fired >= self._first_revision and not position.covers(order_key, fired):
            return False
        if handler not in self._redrives:
            find = partial(_find_redrives, min([*position.floors, *position.waiting]))
            self._redrives[handler] = with_index(self._node, find, self._connection)
        redrive = self._redrives[handler].get(fired)
        return redrive is None or position.covers(order_key, redrive)


def outdated_owners(connection: apsw.Connection, handler: str) -> list[int]:
    """Return the owners whose timers may have lost their function. This needs no thread."""
    owners = timer_table.patterns_in_use(connection, group_name(handler))
    definition = callable_hooks.find(connection, handler, None) if owners else None
    if definition is None or callable_hooks.mode_problem(definition):
        return list(owners)
    handled = definition.pattern.text.split()
    return [
        owner
        for owner, pattern in owners.items()
        if not any(pattern_covers(each, pattern) for each in handled)
    ]


def list_timers(
    context: ReadContext,
    handler: str,
    key: str | None,
    after: int | None,
    limit: int | None,
    connection: apsw.Connection,
) -> object:
    """Serve `timers.list`."""
    if registrations.find(connection, handler) is None:
        return Rejection("unknown_handler", f'there is no handler "{handler}"')
    source = "timers_by_owner WHERE" if key is None else "timers_by_name WHERE key = :key AND"
    query = (
        f"SELECT {COLUMNS} FROM timers"
        f" INDEXED BY {source} owner = :owner AND id > :after ORDER BY id LIMIT :size + 1"
    )
    size = page_size(limit)
    rows: list[Any] = []
    for owner in timer_table.owners_of(connection, group_name(handler)):
        given = {"owner": owner, "key": key, "after": after or 0, "size": size}
        rows += connection.execute(query, given)
    states = TimerStates(context.node, connection)
    return [states.describe(handler, row) for row in sorted(rows)[:size]], len(rows) > size


def position_of(connection: apsw.Connection, handler: str) -> GroupPosition:
    """Return what a handler has passed for good. A deploy in progress may still move it back."""
    group = load_group(connection, group_name(handler))
    if group is None or inheritance.sources(connection, group, pending_only=True):
        return inheritance.NOTHING
    return inheritance.position_of(connection, group)


def _is_suspended(connection: apsw.Connection, handler: str) -> bool:
    group = load_group(connection, group_name(handler))
    return (
        group is None
        or handler_groups.is_disabled(connection, handler)
        or group_settings.is_paused(connection, group.id)
        or history.is_paused(connection)
        or not worker_hooks.has_workers(connection, handler)
    )


def _find_redrives(
    first: int, connection: apsw.Connection, index: list[event_query.IndexPart]
) -> dict[int, int]:
    """Map the revisions at which timers have fired to their newest redrives from `first` on."""
    found: dict[int, int] = {}
    cursor: int | None = first
    while cursor is not None:
        page = event_query.query(
            connection,
            index,
            event_query.Filter(compiled(REDRIVEN)),
            cursor,
            limits.INTEGER_MAX,
            limit=limits.READ_ROWS_MAX,
            bytes_max=limits.READ_BYTES_MAX,
            examined_max=limits.QUERY_EXAMINED_MAX,
        )
        for event in page.events:
            if fired := fired_revision(event):
                found[fired] = event.revision
        cursor = page.next_revision
    return found
