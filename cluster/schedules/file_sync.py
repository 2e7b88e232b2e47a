"""What a node tells the cluster of the schedules in its files: each entry that has changed.

Which of several files counts is decided where it is applied: `hooks.schedules.file_state`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import trio

from cluster.findings import Finding
from cluster.logs import NodeLog
from cluster.node.local_client import OwnClient
from cluster.node.replica import Replica
from hooks.execution.runtime import HookRuntime
from hooks.ports import Unavailable
from hooks.schedules import file_state
from hooks.schedules.file_state import Change
from hooks.schedules.firing import next_times
from hooks.schedules.timing import parse
from pubsub.rejection import Rejection

LOOK_EVERY_S: Final = 5.0
"""What other nodes tell may make this node's file count. One without schedules never looks."""


_REMEDY: Final = "`cluster schedule show NAME` has what is in force: let all files say the same."


class Declaring:
    """`run` tells what is new; `look` after a reload."""

    def __init__(
        self,
        replica: Replica,
        runtime: HookRuntime,
        client: OwnClient,
        wall_ms: Callable[[], int],
        log: NodeLog,
    ) -> None:
        self._replica = replica
        self._runtime = runtime
        self._client = client
        self._wall_ms = wall_ms
        self._log = log
        self._asked = trio.Event()
        self._refused: dict[str, str] = {}  # schedule -> why, so that it is said once

    def look(self) -> None:
        """The files may say something else now."""
        self._refused.clear()
        self._asked.set()

    def findings(self) -> Iterator[Finding]:
        """Entries of this node's files that are not in force."""
        if self._replica.storage is None:
            return
        for name, reason in sorted(self._refused.items()):
            yield Finding("schedules", "problem", f"{name} was refused: {reason}", _REMEDY)
        for name, node in file_state.differing(self._replica.machine.connection):
            if node == self._replica.name:
                text = f"the file of {node} says something else of {name} than is in force"
                yield Finding("schedules", "warning", text, _REMEDY)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            self._asked = trio.Event()
            for change in self._changes():
                await self._tell(change)
            has_any = self._runtime.schedules or file_state.has_any(
                self._replica.machine.connection, self._replica.name
            )
            with trio.move_on_after(LOOK_EVERY_S if has_any else float("inf")):
                await self._asked.wait()

    def _changes(self) -> list[Change]:
        runtime, replica = self._runtime, self._replica
        wanted = {schedule.name: dict(schedule.definition) for schedule in runtime.schedules}
        found = file_state.changes(
            replica.machine.connection, replica.name, wanted, is_whole=not runtime.problems
        )
        return [change for change in found if change.name not in self._refused]

    async def _tell(self, change: Change) -> None:
        replica, name = self._replica, change.name
        arguments: list[object] = [replica.name, name, change.definition]
        if change.definition is not None:
            now_ms = max(replica.machine.wall_ms, self._wall_ms())
            arguments += next_times(name, parse(change.definition["timing"]), now_ms)
        try:
            verdict = await self._client.submit("schedule.declare", arguments)
        except Unavailable:
            return  # the next look finds it again
        if isinstance(verdict, Rejection):
            if verdict.code in ("unknown_operation", "unknown_member"):
                return  # until all nodes have this release, or this one belongs to the cluster
            self._refused[name] = str(verdict)
            self._log.error("schedule refused", schedule=name, reason=verdict.detail)
        elif verdict == file_state.KEPT and change.definition is not None:
            self._log.warning("the file of another node counts", schedule=name)
        else:
            self._log.info("schedule of a file", schedule=name, verdict=verdict)
