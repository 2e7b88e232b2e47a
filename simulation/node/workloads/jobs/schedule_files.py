"""Schedules in configuration files, which an operator changes node by node.

The cluster has one schedule per name, and each version of an entry takes effect once. Every
schedule goes through the same steps. It is created on one node and changed there. Another node gets
an old copy of the file, which changes nothing. Then all files get the newest version. Finally all
files drop it, and it ends with the last one. Meanwhile the faults kill, restart and reload nodes.

A schedule's *version* is the number that it publishes as its payload, and a *slot* is a time at
which it fires. If `world.has_operator`, nodes are also removed along with their files, so some
checks do not apply.
"""

from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import Any, Final

import apsw
import msgpack
import trio

from hooks.schedules import state as schedule_state
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.violation import Violation
from tremula.events.event import Event

PREFIX: Final = "files."
POLL_S: Final = 0.1
RELOAD_AGAIN_S: Final = 2.0
"""How often to repeat a reload, which a node misses if it was starting when its file changed."""
LAST: Final = 9
"""The final version of all files."""


class ScheduleFiles(Workload):
    """The operator, and the checks of the schedules' events."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self._number = 1
        self._is_ending = False  # some files have dropped the schedule
        self._reloaded_at_s = 0.0
        self._unrecorded: tuple[str, int | None] | None = None  # the name and version of a change
        self.tasks += [self._operate]

    @property
    def _name(self) -> str:
        """The name of the current schedule."""
        return f"{PREFIX}{self._number}"

    def stop(self) -> None:
        """See `Workload`."""
        self.stopping = True
        self._number += self._is_ending  # never reuse the name of an ended schedule
        for machine in self.world.machines.values():
            self._write(machine, LAST)

    def is_done(self) -> bool:
        """Return whether exactly the schedule in the files is active."""
        node = self.world.any_node()
        if node is None:
            return False
        connection = node.machine.connection
        wanted = {machine.name: LAST for machine in self.world.members()}
        files = _versions_in_files(connection, self._name)
        if files != wanted:
            self._reload_again([name for name in wanted if files.get(name) != LAST])
            return False
        found = [
            each.name for each in schedule_state.page(connection) if each.name.startswith(PREFIX)
        ]
        # A schedule whose last file left with its node must be removed by hand.
        is_alone = found == [self._name] or self.world.has_operator
        return is_alone and _active_version(connection, self._name) == LAST

    def check(self, events: Sequence[Event]) -> None:
        """Check that no slot fires twice or early, and that no old version returns."""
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
            # `stop` does not wait for the change in progress, which may thus take effect after it.
            is_overtaken = last_version == LAST and (event.topic, version) == self._unrecorded
            if version < last_version and not (is_overtaken or self.world.has_operator):
                raise Violation(f"an old file counts again: {event}")
            newest[event.topic] = slot_ms, version

    async def _operate(self) -> None:
        while not self.stopping:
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
                self._is_ending = not self.stopping
                await self._change(machine, None)
            if not self.stopping:
                self._number += 1
                self._is_ending = False

    async def _change(self, machine: Machine, version: int | None) -> None:
        """Write one file, and wait until the cluster has recorded it."""
        if self.stopping:
            return
        self._write(machine, version)
        self._unrecorded = self._name, version
        while not self.stopping:
            node = self.world.any_node()
            if node is not None:
                files = _versions_in_files(node.machine.connection, self._name)
                self._compare(files, _active_version(node.machine.connection, self._name))
                if files.get(machine.name) == version:
                    self._unrecorded = None
                    return
                self._reload_again([machine.name])
            await trio.sleep(POLL_S)

    def _compare(self, files: dict[str, int], active: int | None) -> None:
        """Check that the newest version is active, and that the schedule ends with its last file.

        No file is ever reverted. A removed node's file no longer counts.
        """
        if active != max(files.values(), default=None) and not self.world.has_operator:
            raise Violation(f"the files have {files} of {self._name}, and active is {active}")

    def _write(self, machine: Machine, version: int | None) -> None:
        self.world.record(machine.name, f"file: {self._name} {version}")
        table = (
            f'[[hooks.schedules]]\nname = "{self._name}"\nwhen = "1s"\n'
            f'publish = "{self._name}"\npayload = "{version}"\n'
        )
        machine.rewrite_hooks("" if version is None else table)
        self._reloaded_at_s = trio.current_time()

    def _reload_again(self, names: Sequence[str]) -> None:
        if trio.current_time() >= self._reloaded_at_s + RELOAD_AGAIN_S:
            self._reloaded_at_s = trio.current_time()
            for name in names:
                self.world.machines[name].reload()


def _versions_in_files(connection: apsw.Connection, name: str) -> dict[str, int]:
    """Return the version in each node's file, as the cluster recorded it."""
    found = schedule_state.in_files(connection, name)
    return {node: _version(msgpack.unpackb(packed)) for node, packed in found.items()}


def _active_version(connection: apsw.Connection, name: str) -> int | None:
    found = schedule_state.find(connection, name)
    return None if found is None else _version(found.definition)


def _version(definition: dict[str, Any]) -> int:
    ((_, arguments),) = definition["effects"]
    return int(arguments[2])  # the payload of its publish effect
