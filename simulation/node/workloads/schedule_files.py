"""Schedules in the files of nodes, which an operator changes one after the other: the cluster has
one of each name, and what a file says counts once.

Each schedule lives the same life. It is new on one node and changed there; another node gets an old
copy of the file, which changes nothing; then all files have the newest version; at last they lose
it, and it ends with the last of them. Meanwhile nodes die, start again and reload, as faults will.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Any, Final

import msgpack
import trio

from hooks.schedules import state as schedule_state
from pubsub.events import Event
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.violation import Violation

if TYPE_CHECKING:
    import apsw

    from simulation.node.environment import Environment

PREFIX: Final = "files."
LOOK_S: Final = 0.1
AGAIN_S: Final = 2.0
"""A node that was about to start when its file was written is told again to read it."""
LAST: Final = 9
"""The version of which all files are in the end."""


class ScheduleFiles(Workload):
    """The operator, and what the schedules left in the log."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self._number = 1
        self._is_ending = False  # some files have lost it
        self._stopping = False
        self._told_at_s = 0.0

    @property
    def _name(self) -> str:
        """Of the schedule that lives now."""
        return f"{PREFIX}{self._number}"

    def begin(self, nursery: trio.Nursery) -> None:
        """See `Workload`."""
        nursery.start_soon(self._operate)

    def stop(self) -> None:
        """See `Workload`."""
        self._stopping = True
        self._number += self._is_ending  # what has ended does not come back under its name
        for machine in self.world.machines.values():
            self._write(machine, LAST)

    def is_done(self) -> bool:
        """Whether what all files say is in force, and nothing else."""
        node = self.world.any_node()
        if node is None:
            return False
        connection = node.machine.connection
        wanted = {machine.name: LAST for machine in self.world.members()}
        files = _in_files(connection, self._name)
        if files != wanted:
            self._tell_again([name for name in wanted if files.get(name) != LAST])
            return False
        found = [
            each.name for each in schedule_state.page(connection) if each.name.startswith(PREFIX)
        ]
        # One whose last file has left together with its node is for people to remove.
        is_alone = found == [self._name] or self.world.has_operator
        return is_alone and _in_force(connection, self._name) == LAST

    def check(self, events: Sequence[Event]) -> None:
        """No slot twice or too soon, and no version comes back."""
        newest: dict[str, tuple[int, int]] = defaultdict(lambda: (0, 0))
        for event in events:
            if not event.topic.startswith(PREFIX):
                continue
            slot_ms, version = int(event.headers["slot-ms"]), int(event.payload)
            last_ms, last_version = newest[event.topic]
            if event.wall_ms < slot_ms:
                raise Violation(f"the slot of {event} fired early")
            if slot_ms <= last_ms:
                raise Violation(f"the slot of {event} fired again")
            if version < last_version and not self.world.has_operator:
                raise Violation(f"an old file counts again: {event}")
            newest[event.topic] = slot_ms, version

    async def _operate(self) -> None:
        while not self._stopping:
            machines = list(self.world.machines.values())
            self.random.shuffle(machines)
            first, second, *_ = machines
            for machine, version in ((first, 1), (first, 2), (second, 1)):
                await self._change(machine, version)
            await trio.sleep(self.random.random() * 2)
            for machine in machines:
                await self._change(machine, 3)
            await trio.sleep(self.random.random() * 2)
            for machine in machines:
                self._is_ending = not self._stopping
                await self._change(machine, None)
            if not self._stopping:
                self._number += 1
                self._is_ending = False

    async def _change(self, machine: Machine, version: int | None) -> None:
        """Write one file, and wait until the cluster has heard of it."""
        if self._stopping:
            return
        self._write(machine, version)
        while not self._stopping:
            node = self.world.any_node()
            if node is not None:
                files = _in_files(node.machine.connection, self._name)
                self._compare(files, _in_force(node.machine.connection, self._name))
                if files.get(machine.name) == version:
                    return
                self._tell_again([machine.name])
            await trio.sleep(LOOK_S)

    def _compare(self, files: dict[str, int], in_force: int | None) -> None:
        """The newest version counts, since nobody changes a file back, and the schedule goes with
        the last file that has it. A node that is removed takes its file along."""
        if in_force != max(files.values(), default=None) and not self.world.has_operator:
            raise Violation(f"the files say {files} of {self._name}, and in force is {in_force}")

    def _write(self, machine: Machine, version: int | None) -> None:
        self.world.note(machine.name, f"file: {self._name} {version}")
        table = (
            f'[[hooks.schedules]]\nname = "{self._name}"\nwhen = "1s"\n'
            f'publish = "{self._name}"\npayload = "{version}"\n'
        )
        machine.rewrite("" if version is None else table)
        self._told_at_s = trio.current_time()

    def _tell_again(self, names: Sequence[str]) -> None:
        if trio.current_time() >= self._told_at_s + AGAIN_S:
            self._told_at_s = trio.current_time()
            for name in names:
                self.world.machines[name].reload()


def _in_files(connection: apsw.Connection, name: str) -> dict[str, int]:
    """The version in the file of each node, as far as the cluster knows."""
    found = schedule_state.in_files(connection, name)
    return {node: _version(msgpack.unpackb(packed)) for node, packed in found.items()}


def _in_force(connection: apsw.Connection, name: str) -> int | None:
    found = schedule_state.find(connection, name)
    return None if found is None else _version(found.definition)


def _version(definition: dict[str, Any]) -> int:
    ((_, arguments),) = definition["effects"]
    return int(arguments[2])
