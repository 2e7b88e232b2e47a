"""Findings for `cluster doctor` about stuck jobs, and waiting jobs that no worker will claim.

Only the leader reports them, so that each appears once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import trio

from cluster.core.machine.machine import Machine
from cluster.core.system.findings import Finding
from hooks.replicated import registrations
from pubsub import groups
from pubsub.group_state import job_tables as tables
from pubsub.jobs import queues
from tremula.events.topics import compiled
from tremula.jobs.states import RUNNING, STUCK_NOTE
from tremula.jobs.validation import QUEUE_PREFIX

NAMES_LISTED_MAX = 5


class JobFindings:
    """The node's check for queues without workers and jobs without handlers."""

    def __init__(self, machine: Callable[[], Machine], leads: Callable[[], bool]) -> None:
        self._machine = machine
        self._leads = leads

    async def __call__(self) -> list[Finding]:
        found: list[Finding] = []
        if not self._leads():
            return found
        handlers = registrations.load_resident(self._machine().connection).values()
        patterns: dict[str, list[str]] = {}
        for handler in handlers:
            queue = handler.policy.get("queue")
            if queue is not None and not handler.removed:
                patterns.setdefault(queue, []).append(handler.policy["job"])
        for summary in queues.listing(self._machine().connection):
            if summary["running"]:
                found += _stuck_findings(self._machine(), summary["queue"])
                await trio.lowlevel.checkpoint()
            if summary["waiting"] and not summary["paused"]:
                machine = self._machine()  # a snapshot may have replaced it
                found += _queue_findings(machine, summary["queue"], summary["waiting"], patterns)
                await trio.lowlevel.checkpoint()
        return found


def _stuck_findings(machine: Machine, queue: str) -> Iterator[Finding]:
    rows = machine.connection.execute(
        "SELECT j.id FROM consumer_groups AS g CROSS JOIN jobs AS j CROSS JOIN job_notes AS n"
        f" WHERE g.name = ? AND j.group_id = g.id AND j.state = {RUNNING} AND n.id = j.id"
        " AND instr(n.log, ?) LIMIT ?",
        (QUEUE_PREFIX + queue, STUCK_NOTE, NAMES_LISTED_MAX),
    )
    if ids := ", ".join(str(job_id) for (job_id,) in rows):
        text = f"queue {queue}: jobs are stuck after their timeout, and keep their keys: {ids}"
        remedy = "Restart their worker. Unlike client.work, `tremula-worker` can end such jobs."
        yield Finding("jobs", "warning", text, remedy)


def _queue_findings(
    machine: Machine, queue: str, waiting: int, patterns: dict[str, list[str]]
) -> Iterator[Finding]:
    described = groups.describe(machine.connection, QUEUE_PREFIX + queue)
    members = [] if described is None else [each["member"] for each in described["members"]]
    if not members:
        text = f"queue {queue}: jobs wait ({waiting}), and it has no worker"
        remedy = f'Start tremula-worker with a module that has @job("{queue}"), or another worker.'
        yield Finding("jobs", "warning", text, remedy)
        return
    nodes = [name for name, *_ in machine.members]
    if any(member.partition("/")[0] not in nodes for member in members):
        return  # an external worker accepts jobs of any name
    known = [compiled(text) for text in patterns.get(queue, ())]
    unhandled = [
        name
        for name in tables.waiting_names(machine.connection, QUEUE_PREFIX + queue)
        if not any(pattern.matches(name) for pattern in known)
    ]
    if unhandled:
        names = ", ".join(unhandled[:NAMES_LISTED_MAX])
        text = f"queue {queue}: no node has a handler for jobs called {names}"
        yield Finding("jobs", "warning", text, "`cluster hook list` shows the handlers.")
