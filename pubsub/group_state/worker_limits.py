"""Lease a worker no more jobs of a function than the limit that it has registered.

When a worker claims (fetches) jobs, those beyond the limit are *held*: they leave the ready jobs,
and their column `held_by` names the function. So the jobs behind them get the worker's other slots.
The next claim of any worker with capacity for that function wakes them. The running jobs are
counted from the leases, so there is no counter that could drift.

A job's *turn* is its position among the jobs of its priority (`fairness`).
"""

import json
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

import apsw
import msgpack

from pubsub.group_state import holds
from tremula.jobs.routes import Routes
from tremula.jobs.states import READY
from tremula.limits.events import JOBS_DUE_MAX

_AFTER_FUNCTIONS: Final = chr(ord(holds.FUNCTION) + 1)  # ends the range of those values
_HELD: Final = "jobs INDEXED BY jobs_held WHERE group_id = ?1 AND held_by = ?2"
_WAKE: Final = f"""
UPDATE jobs SET state = {READY}, held_by = NULL WHERE id IN (
    SELECT * FROM (SELECT id FROM {_HELD} ORDER BY priority, turn, id LIMIT ?3)
    UNION SELECT * FROM (  -- every tenth job has the lowest priority
        SELECT id FROM {_HELD} AND priority = (SELECT max(priority) FROM {_HELD})
        ORDER BY turn, id LIMIT 1))
"""


class WorkerLimits:
    """The capacity of one worker's functions during one operation."""

    def __init__(self, connection: apsw.Connection, group_id: int, member: str) -> None:
        self._connection = connection
        self._group_id = group_id
        query = "SELECT limits FROM job_workers WHERE group_id = ? AND member = ?"
        self._functions, limits = _unpack(connection.execute(query, (group_id, member)).get)
        self.free = dict(limits)  # by function, for those that have a limit
        if self.free:
            for job_name, count in self._leased_counts(member):
                self.take(job_name, count)

    def blocking_key(self, job_name: str) -> str | None:
        """Return the `held_by` of a job whose function is at its limit, or None."""
        function = self._functions.find(job_name)
        if function in self.free and self.free[function] <= 0:
            return holds.FUNCTION + function
        return None

    def take(self, job_name: str, count: int = 1) -> None:
        function = self._functions.find(job_name)
        if function in self.free:
            self.free[function] -= count

    def can_run_any(self, functions: list[str]) -> bool:
        return any(self.free.get(function, 1) > 0 for function in functions)

    def wake(self, jobs_max: int) -> None:
        """Make the held jobs ready that this worker could start. They have kept their turns."""
        budget = JOBS_DUE_MAX
        for function in held_functions(self._connection, self._group_id):
            count = min(self.free.get(function, jobs_max), jobs_max, budget)
            if count > 0:
                self._connection.execute(_WAKE, (self._group_id, holds.FUNCTION + function, count))
                budget -= self._connection.changes()

    def _leased_counts(self, member: str) -> list[tuple[str, int]]:
        query = "SELECT events FROM competing_leases WHERE group_id = ? AND member = ?"
        leases = self._connection.execute(query, (self._group_id, member))
        ids = [job_id for (events,) in leases for job_id, *_ in msgpack.unpackb(events)]
        rows = self._connection.execute(
            "SELECT name, count(*) FROM json_each(?) CROSS JOIN jobs ON jobs.id = value"
            " GROUP BY name ORDER BY name",
            (json.dumps(ids),),
        )
        return list(rows)


def held_functions(connection: apsw.Connection, group_id: int) -> Iterator[str]:
    """Yield the functions for which jobs are held."""
    query = "SELECT min(held_by) FROM jobs WHERE group_id = ? AND held_by > ? AND held_by < ?"
    key = holds.FUNCTION
    while key := connection.execute(query, (group_id, key, _AFTER_FUNCTIONS)).get:
        yield key.removeprefix(holds.FUNCTION)


def first_turns(connection: apsw.Connection, group_id: int, priority: int) -> Iterator[int | None]:
    """Yield the next turn among each function's held jobs of a priority."""
    query = f"SELECT min(turn) FROM {_HELD} AND priority = ?3"
    for function in held_functions(connection, group_id):
        yield connection.execute(query, (group_id, holds.FUNCTION + function, priority)).get


@lru_cache
def _unpack(packed: bytes | None) -> tuple[Routes[str], dict[str, int]]:
    functions = {} if packed is None else msgpack.unpackb(packed)
    limits = {name: limit for name, limit in functions.items() if limit is not None}
    return Routes((name, name) for name in functions), limits
