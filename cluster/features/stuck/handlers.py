"""Find the handlers whose events, timers or calls nothing will continue."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

import apsw

from cluster.features.stuck import reports
from cluster.features.stuck.reports import Report
from cluster.features.stuck.timer_states import position_of
from hooks.configuration.definition import group_name, handler_of
from hooks.replicated import callable_hooks, handler_groups, long_waits, registrations
from hooks.replicated.registrations import Registration
from pubsub import history
from pubsub.consumer_groups import sleeping
from pubsub.group_state import group_settings
from pubsub.group_state.group_tables import load_group
from pubsub.group_state.heirs import heirs_of
from tremula.jobs.backoff import STUCK
from tremula.jobs.validation import QUEUE_PREFIX

CALLS_EXAMINED_MAX: Final = 100  # of one handler; a position passes the oldest first
WEBHOOKS_LISTED_MAX: Final = 5  # their owners may have disabled thousands
_WAITING_CALLS: Final = (
    "workflow_calls INDEXED BY workflow_calls_waiting WHERE status IS NULL AND id NOT NULL"
)


def all_reports(
    connection: apsw.Connection, lag: Callable[[str], int], stuck_timers: Callable[[str], int]
) -> Iterator[Report]:
    """Yield what `cluster doctor` derives from `hooks.list`. `lag` counts a group's events."""
    for handler in registrations.load_resident(connection).values():
        if handler.definition().gets_events:  # otherwise its queue is examined
            row = _row_of(connection, handler)
            if any(reports.of_handler(row)):  # counting is slow
                row["lag"] = sum(map(lag, handler_groups.of_handler(connection, handler.name)))
            yield from reports.of_handler({**row, "stuck_timers": stuck_timers(handler.name)})


def webhook_reports(connection: apsw.Connection) -> Iterator[Report]:
    """Yield the first disabled webhooks with events, of those that have no row in `doctor`."""
    names = filter(None, map(handler_of, sorted(sleeping.awake(connection))))
    disabled = (name for name in names if handler_groups.is_disabled(connection, name))
    for handler in registrations.load(
        connection, [*islice(disabled, WEBHOOKS_LISTED_MAX)]
    ).values():
        if handler.is_on_demand:
            yield from reports.of_handler(_row_of(connection, handler))


def call_reports(connection: apsw.Connection, lag: Callable[[str], int]) -> Iterator[Report]:
    """Yield the calls of runs that no handler will get, unless its lag shows them."""
    handler = ""
    while handler := connection.execute(
        f"SELECT min(handler) FROM {_WAITING_CALLS} AND handler > ?", (handler,)
    ).get:
        query = f"SELECT run, id, coalesce(key, topic) FROM {_WAITING_CALLS} AND handler = ?"
        calls = connection.execute(f"{query} ORDER BY id LIMIT {CALLS_EXAMINED_MAX}", (handler,))
        waiting = calls.fetchall()
        if report := _missed(connection, handler, waiting):
            yield report
            continue
        # A successor's lag omits the calls that it has inherited.
        for each in registrations.load(connection, _receivers(connection, handler)).values():
            row = _row_of(connection, each)
            is_silent = not any(reports.of_handler({**row, "lag": 0}))
            found = [*reports.of_handler({**row, "lag": len(waiting)})]
            if found and is_silent and not lag(group_name(each.name)):
                yield from found


def of_calls(connection: apsw.Connection, run_id: int) -> Report | None:
    """Return why one of a run's calls is stuck."""
    rows: list[Any] = connection.execute(
        "SELECT handler, topic, run, id, coalesce(key, topic) FROM workflow_entries"
        " INDEXED BY workflow_entries_waiting CROSS JOIN workflow_calls USING(run, number)"
        " WHERE run = ? AND state = 'waiting' AND id NOT NULL AND status IS NULL LIMIT ?",
        (run_id, CALLS_EXAMINED_MAX),
    ).fetchall()
    for addressee, topic, *call in {row[0]: row for row in reversed(rows)}.values():
        if report := _missed(connection, addressee, [call]):
            return report
        definition = callable_hooks.find(connection, addressee, topic)
        names = _receivers(connection, addressee) if definition is None else [definition.name]
        for handler in registrations.load(connection, names).values():
            found = reports.of_handler(_row_of(connection, handler))
            if report := next((each for each in found if each.reason != "failing"), None):
                return report  # a failing event holds only its own key
    return None


def _missed(connection: apsw.Connection, addressee: str, calls: list[Any]) -> Report | None:
    """`calls` has the run, the id and the order key of each."""
    positions = [position_of(connection, each) for each in _receivers(connection, addressee)]
    query = (
        "SELECT substr(g.name, ?), j.id FROM jobs AS j"
        " JOIN consumer_groups AS g ON g.id = group_id WHERE j.id = ?"
    )
    runs = [
        caller
        for run_id, call_id, key in calls
        if all(position.covers(key, call_id) for position in positions)
        for caller in connection.execute(query, (len(QUEUE_PREFIX) + 1, run_id))
    ]
    return reports.missed_calls(addressee, runs) if runs else None


def _receivers(connection: apsw.Connection, addressee: str) -> list[str]:
    """Return the handlers that get the calls to a name, now or once they run again."""
    heirs = filter(None, map(handler_of, heirs_of(connection, group_name(addressee))))
    found = registrations.load(connection, sorted({addressee, *heirs}))
    return [name for name, each in found.items() if each.renamed_to is None]


def _row_of(connection: apsw.Connection, handler: Registration) -> dict[str, Any]:
    """Return the fields of `hooks.list` that a report needs, as if one event were waiting."""
    names = handler_groups.of_handler(connection, handler.name)
    groups = [each.id for name in names if (each := load_group(connection, name))]
    is_paused = bool(groups) and all(group_settings.is_paused(connection, each) for each in groups)
    state = "paused" if is_paused or history.is_paused(connection) else "enabled"
    if handler.removed or not handler.enabled:
        state = "removed" if handler.removed else "disabled"
    query = "SELECT count(*) FROM group_members WHERE group_id = ?"
    members = sum(connection.execute(query, (each,)).get for each in groups)
    row = {"handler": handler.name, "state": state, "members": members, "lag": 1, "problem": None}
    row["scope"] = handler.policy.get("scope")
    row["nodes"] = sorted(name.partition("@")[2] for name in names)
    reported = (long_waits.of_group(connection, name).values() for name in names)
    stuck = [w for each in reported for waits in each for w in waits if w.reason == STUCK]
    if stuck and not handler.is_on_demand:
        keys, oldest = sum(each.keys for each in stuck), min(each.revision or 0 for each in stuck)
        row["long_waits"] = [{"reason": STUCK, "keys": keys, "revision": oldest}]
    if handler.renamed_to is not None:
        row["renamed_to"] = handler.renamed_to
    if handler.worker_hook is not None:
        row["owner"] = handler.worker_hook.owner
    return row
