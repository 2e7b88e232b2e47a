"""Propose the schedules in this node's configuration files to the cluster when they change.

If the files of several nodes differ, apply decides which one is active.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from cluster.features.jobs.definitions import must_withdraw
from cluster.features.schedules.findings import refused_declaration
from hooks.execution.runtime import HookRuntime
from hooks.ports import Unavailable
from hooks.schedules import file_state, periodic
from hooks.schedules.file_state import ScheduleChange
from hooks.schedules.firing import next_times
from hooks.schedules.timing import parse
from tremula.values.rejection import Rejection

POLL_INTERVAL_S: Final = 5.0
"""Another node's change can make this node's definition the active one.

A node without schedules does not poll.
"""


_REMEDY: Final = "Make all files match the active schedule: `cluster schedule show NAME`."


@dataclass(eq=False, repr=False)
class ScheduleFileSync:
    """Keeps the cluster up to date with this node's files. Call `recheck` after a reload."""

    replica: Replica
    runtime: HookRuntime
    client: LocalClient
    wall_ms: Callable[[], int]
    log: NodeLog

    def __post_init__(self) -> None:
        self._requested = trio.Event()
        self._refused: dict[str, str] = {}  # schedule -> reason, to log it only once

    def recheck(self) -> None:
        """Check the files again, because they may have changed."""
        self._refused.clear()
        self._requested.set()

    def findings(self) -> Iterator[Finding]:
        """Yield the schedules in this node's files, and of job functions, that are not active."""
        if self.replica.storage is None:
            return
        for name, reason in sorted(self._refused.items()):
            yield Finding("schedules", "problem", f"{name} was refused: {reason}", _REMEDY)
        for name, reason in periodic.problems(self.replica.machine.connection):
            yield refused_declaration(name, reason)
        for name, node in file_state.differing(self.replica.machine.connection):
            if node == self.replica.name:
                text = f"the file of {node} differs from the active schedule {name}"
                yield Finding("schedules", "warning", text, _REMEDY)

    async def run(self) -> None:
        """Propose changes until cancelled."""
        while True:
            self._requested = trio.Event()
            for change in self._changes():
                await self._propose(change)
            has_withdrawn = await self._withdraw_from_queues()
            has_any = (
                has_withdrawn
                or self.runtime.schedules
                or file_state.has_any(self.replica.machine.connection, self.replica.name)
            )
            with trio.move_on_after(POLL_INTERVAL_S if has_any else float("inf")):
                await self._requested.wait()

    async def _withdraw_from_queues(self) -> bool:
        """End the schedules of queues whose last function was removed. Return whether any were."""
        queues = self.runtime.queues
        connection = self.replica.machine.connection
        if queues is None or not must_withdraw(connection, self.client.principal, queues):
            return False
        with suppress(Unavailable):  # the next poll finds them again
            await self.client.submit("job.withdraw", [queues])
        return True

    def _changes(self) -> list[ScheduleChange]:
        runtime, replica = self.runtime, self.replica
        wanted = {schedule.name: dict(schedule.definition) for schedule in runtime.schedules}
        found = file_state.changes(
            replica.machine.connection, replica.name, wanted, is_complete=not runtime.problems
        )
        return [change for change in found if change.name not in self._refused]

    async def _propose(self, change: ScheduleChange) -> None:
        replica, name = self.replica, change.name
        arguments: list[object] = [replica.name, name, change.definition]
        if change.definition is not None:
            now_ms = max(replica.machine.wall_ms, self.wall_ms())
            arguments += next_times(name, parse(change.definition["timing"]), now_ms)
        try:
            verdict = await self.client.submit("schedule.declare", arguments)
        except Unavailable:
            return  # the next poll finds the change again
        if isinstance(verdict, Rejection):
            if verdict.code == "unknown_member":
                return  # until this node is a member
            self._refused[name] = str(verdict)
            self.log.error("schedule refused", schedule=name, reason=verdict.detail)
        elif verdict == file_state.KEPT and change.definition is not None:
            self.log.warning("another node's schedule is active", schedule=name)
        else:
            self.log.info("schedule of a file", schedule=name, verdict=verdict)
