"""Find the jobs and runs that no worker will continue.

The cost grows with the number of queues and job names, and not with the jobs that wait.
"""

from collections.abc import Callable, Collection, Iterator
from functools import cached_property
from typing import Any, Final

import apsw

from cluster.core.access.event_permissions import needs_for_job
from cluster.core.access.rules import Grants, needs_for_origin, stored_grants
from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.grants import first_missing
from cluster.features.stuck import reports
from cluster.features.stuck.reports import Report
from hooks.replicated import registrations
from hooks.replicated.registrations import Registration
from pubsub.group_state import job_definitions, job_renames, job_tables
from pubsub.group_state.job_renames import Address
from pubsub.jobs import queues
from tremula.jobs.routes import Routes
from tremula.jobs.states import HELD, NO_FUNCTION_NOTES, READY, RUNNING, SCHEDULED, STUCK_NOTE
from tremula.jobs.validation import QUEUE_PREFIX

LISTED_MAX: Final = 5  # jobs in one report
SAMPLED_MAX: Final = 1_000  # due or running jobs, and names, of one queue
COUNTED_MAX: Final = 100_000  # jobs of one report
_SCHEDULED: Final = f"jobs INDEXED BY jobs_scheduled WHERE group_id = ?1 AND state = {SCHEDULED}"
_IN_STATE: Final = "SELECT id, name FROM jobs WHERE group_id = ?1 AND state = {} LIMIT {}"
# A job without a function is postponed whenever it comes first, and so is mostly scheduled.
_SAMPLE: Final = " UNION ALL ".join(
    f"SELECT * FROM ({_IN_STATE.format(state, SAMPLED_MAX)})" for state in (READY, HELD, RUNNING)
)
_STARTERS: Final = """
SELECT name, dead_held, EXISTS(SELECT 1 FROM group_members WHERE group_id = g.id)
FROM competing_groups JOIN consumer_groups AS g ON g.id = group_id
WHERE name GLOB '*.*-start' AND NOT EXISTS(SELECT 1 FROM job_queues WHERE group_id = g.id)
"""


def all_reports(connection: apsw.Connection, nodes: Collection[str]) -> Iterator[Report]:
    page = queues.listing(connection)
    while page:
        for summary in page:
            if summary["waiting"] or summary["running"] or summary["dead"]:
                yield from StuckJobs(connection, nodes, summary).reports()
        page = queues.listing(connection, page[-1]["queue"])


def starter_reports(connection: apsw.Connection, lag: Callable[[str], int]) -> Iterator[Report]:
    """Yield the workflows with `on` whose events start no runs. `lag` counts a group's events."""
    rows: list[Any] = connection.execute(_STARTERS).fetchall()
    for group, dead_letters, has_members in rows:
        if dead_letters:
            yield reports.refused_starts(group, dead_letters)
        if not has_members and (events := lag(group)):
            yield reports.unstarted_runs(group, events)


class StuckJobs:
    """Examines one queue, given the names of the nodes and its row of `queue.list`."""

    def __init__(
        self, connection: apsw.Connection, nodes: Collection[str], summary: dict[str, Any]
    ) -> None:
        self._nodes = nodes
        self._connection = connection
        self._summary = summary
        self._queue: str = summary["queue"]
        query = "SELECT id FROM consumer_groups WHERE name = ?"
        self._group_id = connection.execute(query, (QUEUE_PREFIX + self._queue,)).get

    def reports(self) -> Iterator[Report]:
        if self._summary["dead"] and not self._handlers:  # their rows report these
            yield reports.dead_jobs(self._queue, self._summary["dead"])
        if job_ids := self._not_stopping():
            yield reports.not_stopping(self._queue, job_ids)
        if job_ids := self._paused_runs():
            yield reports.paused_runs(self._queue, job_ids)
        if whole := self._of_queue():
            yield whole
        elif self._summary["workers"]:
            yield from filter(None, map(self._of_name, self._names()))

    def of_waiting_job(self, name: str) -> Report | None:
        return self._of_queue() or self._of_name(name)

    def _paused_runs(self) -> list[int]:
        rows = self._connection.execute(
            "SELECT DISTINCT run FROM workflow_pauses CROSS JOIN jobs ON id = run"
            " WHERE group_id = ? ORDER BY run",
            (self._group_id,),
        )
        return [run_id for (run_id,) in rows]

    def _of_queue(self) -> Report | None:
        waiting = self._summary["waiting"]
        if waiting and self._summary["paused"]:
            return reports.paused_queue(self._queue, waiting)
        if waiting and not self._summary["workers"] and not self._is_being_renamed():
            due = job_tables.count_due(self._connection, self._queue)
            return reports.no_worker(self._queue, waiting, due)
        return None

    def _of_name(self, name: str) -> Report | None:
        handler = self._node_handlers.find(name)
        if handler is not None and not handler.enabled and self._is_on_nodes:
            return reports.disabled_function(self._queue, name, self._count(name), handler.name)
        is_registered = job_renames.owner_of(self._connection, Address(self._queue, name))
        if is_registered or self._functions.find(name) or self._is_being_renamed(name):
            return self._of_grants(name)
        if not (self._is_on_nodes or self._is_unwanted(name)):
            return None
        jobs = self._count(name)
        return reports.no_function(self._queue, name, jobs, is_on_nodes=self._is_on_nodes)

    def _of_grants(self, name: str) -> Report | None:
        """Check the next jobs of a name. Workers postpone those whose event they may not read."""
        if not self._worker_grants:
            return None
        query = (
            f"SELECT id FROM {_SCHEDULED} AND name = ?2 AND due_ms NOT NULL ORDER BY due_ms LIMIT 1"
        )
        next_due = self._connection.execute(query, (self._group_id, name)).get
        for job_id in filter(None, [next_due, *self._sample.get(name, ())[:1]]):
            job = job_tables.event_of(self._connection, QUEUE_PREFIX + self._queue, job_id)
            needs = [*needs_for_origin(self._connection, job_id, is_worker=True)]
            needs += needs_for_job(job) if job else ()
            missing = [first_missing(grants, needs) for grants in self._worker_grants]
            if missing[0] is not None and None not in missing:
                return reports.no_grant(self._queue, name, job_id, missing[0].action)
        return None

    def _count(self, name: str) -> int:
        scheduled = f"SELECT 1 FROM {_SCHEDULED} AND name = ?2 LIMIT {COUNTED_MAX}"
        query = f"SELECT count(*) FROM ({scheduled})"
        jobs: int = self._connection.execute(query, (self._group_id, name)).get
        return jobs + len(self._sample.get(name, ()))

    def _is_unwanted(self, name: str) -> bool:
        """Check a name that no worker has registered. One may still take it, like an HTTP worker.

        So a worker must have postponed such a job, unless it is a run: workflows are registered.
        """
        query = f"SELECT id FROM {_SCHEDULED} AND name = ?2 AND due_ms {{}} ORDER BY due_ms LIMIT 1"
        suspended, next_due = (
            self._connection.execute(query.format(due), (self._group_id, name)).get
            for due in ("IS NULL", "NOT NULL")
        )
        for job_id in filter(None, [suspended, next_due, *self._sample.get(name, ())[:1]]):
            is_run, log = self._connection.execute(
                "SELECT EXISTS (SELECT 1 FROM workflow_runs WHERE id = ?1),"
                " coalesce((SELECT log FROM job_notes WHERE id = ?1), '')",
                (job_id,),
            ).get
            if (is_run and self._registered) or any(note in log for note in NO_FUNCTION_NOTES):
                return True
        return False

    def _names(self) -> list[str]:
        """Return the names of unfinished jobs. Each scheduled one costs one lookup."""
        names: set[str] = set()
        name = ""
        query = f"SELECT min(name) FROM {_SCHEDULED} AND name > ?2"
        while len(names) < SAMPLED_MAX:
            if (name := self._connection.execute(query, (self._group_id, name)).get) is None:
                break
            names.add(name)
        return sorted(names | self._sample.keys())

    def _is_being_renamed(self, name: str | None = None) -> bool:
        query = "SELECT 1 FROM job_rename_scans WHERE queue = ?1 AND name = coalesce(?2, name)"
        return bool(self._connection.execute(f"{query} LIMIT 1", (self._queue, name)).get)

    def _not_stopping(self) -> list[int]:
        rows = self._connection.execute(
            f"SELECT id FROM jobs CROSS JOIN job_notes USING(id) WHERE group_id = ?"
            f" AND state = {RUNNING} AND instr(log, ?) LIMIT {LISTED_MAX}",
            (self._group_id, STUCK_NOTE),
        )
        return [job_id for (job_id,) in rows]

    @cached_property
    def _sample(self) -> dict[str, list[int]]:
        found: dict[str, list[int]] = {}
        for job_id, name in self._connection.execute(_SAMPLE, (self._group_id,)):
            found.setdefault(name, []).append(job_id)
        return found

    @cached_property
    def _registered(self) -> set[str]:
        by_worker = job_definitions.functions_by_worker(
            self._connection, QUEUE_PREFIX + self._queue
        )
        return {name for names in by_worker.values() for name in names}

    @cached_property
    def _worker_grants(self) -> list[Grants]:
        """The grants of each worker's owner. Empty unless all are known and may be limited."""
        rows: list[Any] = self._connection.execute(
            "SELECT member, owner FROM group_members LEFT JOIN job_workers USING(group_id, member)"
            " WHERE group_id = ?",
            (self._group_id,),
        ).fetchall()
        owners = {None if name.partition("/")[0] in self._nodes else owner for name, owner in rows}
        if not access_state.is_on(self._connection) or None in owners:
            return []
        found = [stored_grants(self._connection, str(owner)) for owner in sorted(owners, key=str)]
        return [] if None in found else [each or () for each in found]

    @cached_property
    def _handlers(self) -> list[Registration]:
        handlers = registrations.load_resident(self._connection).values()
        return [each for each in handlers if each.policy.get("queue") == self._queue]

    @cached_property
    def _node_handlers(self) -> Routes[Registration]:
        """If a job name has several, an enabled one wins."""
        present = (each for each in self._handlers if not each.removed)
        ordered = sorted(present, key=lambda each: each.enabled)
        return Routes({each.policy.get("job"): each for each in ordered}.items())

    @cached_property
    def _functions(self) -> Routes[bool]:
        """The functions of workers and of node handlers. Older formats omit the latter."""
        on_nodes = {each.policy.get("job") for each in self._handlers if not each.removed}
        return Routes((name, True) for name in sorted(filter(None, self._registered | on_nodes)))

    @cached_property
    def _is_on_nodes(self) -> bool:
        """Whether all of its workers are nodes, whose functions are known."""
        query = "SELECT member FROM group_members WHERE group_id = ?"
        members = self._connection.execute(query, (self._group_id,))
        return all(member.partition("/")[0] in self._nodes for (member,) in members)
