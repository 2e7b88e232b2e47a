"""What a node tells the cluster of the schedules in its files: each entry that has changed.

Which of several files counts is decided where it is applied: `hooks.schedules.file_state`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import trio

from cluster.findings import Finding
from hooks.ports import Unavailable
from hooks.schedules import file_state
from hooks.schedules.file_state import Change
from hooks.schedules.firing import next_times
from hooks.schedules.timing import parse
from pubsub.rejection import Rejection

if TYPE_CHECKING:
    from cluster.node.node import Node

LOOK_EVERY_S: Final = 5.0
"""What other nodes tell may make this node's file count. One without schedules never looks."""


_REMEDY: Final = "`cluster schedule show NAME` has what is in force: let all files say the same."


class Declaring:
    """`run` tells what is new; `look` after a reload."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._asked = trio.Event()
        self._refused: dict[str, str] = {}  # schedule -> why, so that it is said once

    def look(self) -> None:
        """The files may say something else now."""
        self._refused.clear()
        self._asked.set()

    def findings(self) -> Iterator[Finding]:
        """Entries of this node's files that are not in force."""
        if self._node.storage is None:
            return
        for name, reason in sorted(self._refused.items()):
            yield Finding("schedules", "problem", f"{name} was refused: {reason}", _REMEDY)
        for name, node in file_state.differing(self._node.machine.connection):
            if node == self._node.name:
                text = f"the file of {node} says something else of {name} than is in force"
                yield Finding("schedules", "warning", text, _REMEDY)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            self._asked = trio.Event()
            for change in self._changes():
                await self._tell(change)
            has_any = self._node.hooks.runtime.schedules or file_state.has_any(
                self._node.machine.connection, self._node.name
            )
            with trio.move_on_after(LOOK_EVERY_S if has_any else float("inf")):
                await self._asked.wait()

    def _changes(self) -> list[Change]:
        runtime, node = self._node.hooks.runtime, self._node
        wanted = {schedule.name: dict(schedule.definition) for schedule in runtime.schedules}
        found = file_state.changes(
            node.machine.connection, node.name, wanted, is_whole=not runtime.problems
        )
        return [change for change in found if change.name not in self._refused]

    async def _tell(self, change: Change) -> None:
        node, name = self._node, change.name
        arguments: list[object] = [node.name, name, change.definition]
        if change.definition is not None:
            now_ms = max(node.machine.wall_ms, node.wall_ms())
            arguments += next_times(name, parse(change.definition["timing"]), now_ms)
        try:
            verdict = await node.client.submit("schedule.declare", arguments)
        except Unavailable:
            return  # the next look finds it again
        if isinstance(verdict, Rejection):
            if verdict.code in ("unknown_operation", "unknown_member"):
                return  # until all nodes have this release, or this one belongs to the cluster
            self._refused[name] = str(verdict)
            node.log.error("schedule refused", schedule=name, reason=verdict.detail)
        elif verdict == file_state.KEPT and change.definition is not None:
            node.log.warning("the file of another node counts", schedule=name)
        else:
            node.log.info("schedule of a file", schedule=name, verdict=verdict)
