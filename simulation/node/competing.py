"""Invariants of competing groups, checked on their tables before and after each step.

No event is lost between the tables or is in two of them, and a leased event is completed only by a
settlement under that lease. `simulation.node.cursors` does the same for partitions.

In a *competing group*, members lease single events under a fencing *token*, and report each outcome
in a *settlement*. An unfinished event is leased, *waiting* for redelivery, *dying* (about to become
a dead letter), or *held* behind an earlier event with its key. The *cursor* is the newest revision
that the group has read. A *step* is the log entries between two observations.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import apsw
import msgpack

from simulation.violation import Violation
from tremula.jobs.states import RUNNING

_GROUPS = (
    "SELECT group_id, cursor, in_flight, waiting, dying, held FROM competing_groups"
    " WHERE group_id NOT IN (SELECT group_id FROM job_queues)"
)
_QUEUES = "SELECT group_id FROM job_queues"
_JOBS = "SELECT id FROM jobs WHERE group_id = ? AND state = ? ORDER BY id"
_LEASES = "SELECT token, events FROM competing_leases WHERE group_id = ? ORDER BY id"
_WAITING = "SELECT revision, due_ms FROM competing_waiting WHERE group_id = ? ORDER BY revision"
_KEYS = "SELECT order_key, revision FROM competing_keys WHERE group_id = ? ORDER BY 1, 2"
_DEAD_LETTERS = "SELECT revision FROM dead_letters WHERE group_id = ? ORDER BY revision"
_OLDEST = "SELECT coalesce(min(first_revision), 1) FROM event_batches"


class CompetingState(NamedTuple):
    """The rows of a competing group that the checks use."""

    cursor: int
    tokens: Mapping[int, int]  # by unfinished event; 0 if it is not leased
    dead_letters: Mapping[int, None]
    oldest: int  # the oldest revision that retention has kept


class Settlement(NamedTuple):
    """One item of a `group.settle`."""

    revision: int
    token: int


def read_competing(connection: apsw.Connection) -> dict[int, CompetingState]:
    """Read all competing groups.

    Raises Violation if a group's or queue's tables are inconsistent.
    """
    for (group_id,) in _rows(connection, _QUEUES):
        _check_queue(connection, group_id)
    return {
        group_id: _read(connection, group_id, cursor, tuple(counts))
        for group_id, cursor, *counts in _rows(connection, _GROUPS)
    }


def leased_events(connection: apsw.Connection, group: str) -> list[int]:
    """Read the revisions, or job ids, that a group has leased."""
    group_id = connection.execute("SELECT id FROM consumer_groups WHERE name = ?", (group,)).get
    return _leased(connection, group_id)


def _leased(connection: apsw.Connection, group_id: int) -> list[int]:
    leases = _rows(connection, _LEASES, group_id)
    return sorted(event[0] for _, blob in leases for event in msgpack.unpackb(blob))


def _rows(connection: apsw.Connection, statement: str, *arguments: int) -> Iterable[Any]:
    return connection.execute(statement, arguments)


def _read(
    connection: apsw.Connection, group_id: int, cursor: int, counts: tuple[int, ...]
) -> CompetingState:
    where = f"competing group {group_id}"
    leased: list[tuple[int, int]] = []
    for token, blob in _rows(connection, _LEASES, group_id):
        leased += [(event[0], token) for event in msgpack.unpackb(blob)]
    waiting = list(_rows(connection, _WAITING, group_id))
    dying = sum(due_ms is None for _, due_ms in waiting)
    entries = [*leased, *((revision, 0) for revision, _ in waiting)]
    first_by_key: dict[str, int] = {}
    held: list[int] = []
    for key, revision in _rows(connection, _KEYS, group_id):
        if first_by_key.setdefault(key, revision) != revision:
            held.append(revision)
    tokens = dict([*entries, *((revision, 0) for revision in held)])
    if len(tokens) != len(entries) + len(held):
        raise Violation(f"{where} has an event in two states")
    if not all(revision in tokens for revision in first_by_key.values()):
        raise Violation(f"{where} waits for an event that is not in flight")
    found = (len(leased), len(waiting) - dying, dying, len(held))
    if found != counts:
        raise Violation(f"{where} counts {counts} leased, waiting, dying and held: {found}")
    if tokens and max(tokens) > cursor:
        raise Violation(f"{where} has read {max(tokens)}, and its cursor is at {cursor}")
    letters = {revision: None for (revision,) in _rows(connection, _DEAD_LETTERS, group_id)}
    return CompetingState(cursor, tokens, letters, int(connection.execute(_OLDEST).get))


def _check_queue(connection: apsw.Connection, group_id: int) -> None:
    """Check that exactly the running jobs are leased. `models/jobs.py` checks the rest."""
    leased = _leased(connection, group_id)
    running = [job for (job,) in _rows(connection, _JOBS, group_id, RUNNING)]
    if leased != running:
        raise Violation(f"queue {group_id}: {running} run, and {leased} are leased")


def check_competing(
    name: str,
    last_token: int,
    before: CompetingState,
    after: CompetingState,
    settlements: Iterable[Settlement],
    skips: Mapping[int, None],
) -> None:
    """Check that a step was allowed. `last_token` is the group's token before it."""
    if after.cursor < before.cursor:
        raise Violation(f"the cursor of {name} went from {before.cursor} back to {after.cursor}")
    for revision, token in after.tokens.items():
        if revision <= before.cursor and revision not in before.tokens:
            raise Violation(f"event {revision} of {name} was completed and is delivered again")
        old_token = before.tokens.get(revision, 0)
        if token and token != old_token and token <= last_token:
            raise Violation(f"event {revision} of {name} was leased under the old token {token}")
    settled_tokens: dict[int, list[int]] = {}
    for settlement in settlements:
        settled_tokens.setdefault(settlement.revision, []).append(settlement.token)
    for revision, old_token in before.tokens.items():
        if revision in after.tokens or revision in after.dead_letters or revision in skips:
            continue
        if revision < after.oldest:  # retention deleted it
            continue
        # A later lease may have been granted within the same step.
        if not any(
            token and (token == old_token or token > last_token)
            for token in settled_tokens.get(revision, ())
        ):
            raise Violation(f"event {revision} of {name} is completed, without a settlement")
