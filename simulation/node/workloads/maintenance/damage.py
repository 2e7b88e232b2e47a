"""Disks that lose or garble a write to `state.db`, amid the other workloads and the faults.

Nodes regularly compare hashes of their stored rows, and a node that differs repairs itself. Until
then it would serve wrong data, which would fail the other workloads' checks. So the faults hit only
pages in the middle of large values that no client reads.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState
from cluster.core.storage.contents import hash_slice
from cluster.core.storage.repairs import RECENT_REPAIRS_MAX
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.sqlite_disk import WriteFault
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.values.units import as_duration

NUMBER: Final = 1_730  # each client number identifies a simulated host
LIMITS: Final = {
    "cluster.core.storage.comparison:PASS_EVERY_S": 2,
    "cluster.core.storage.comparison:SLICE_EVERY_S": 1,
}
"""Makes nodes compare their rows more often, because a run lasts only seconds."""
SETTLE_S: Final = 10.0
"""How long to wait for a repair after the faults. Damage may also vanish by being overwritten."""


class Damage(ClientsWorkload):
    """Damages one node at a time. In the end, the files of all nodes must have the same rows."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Damaging, [NUMBER])
        self.faults = 0
        self._stopped_at = 0.0

    def choose_victim(self) -> Machine | None:
        """Return a machine to damage, if the last one has been repaired."""
        world = self.world
        machine = world.machines[self.random.choice(sorted(world.machines))]
        is_due = self.faults < RECENT_REPAIRS_MAX and not world.options.membership_rate
        return machine if is_due and world.stage.can_lose_disk(machine.name) else None

    def stop(self) -> None:
        super().stop()
        self._stopped_at = trio.current_time()

    def is_done(self) -> bool:
        is_damaged = any(machine.is_damaged for machine in self.world.machines.values())
        has_settled = not is_damaged or trio.current_time() > self._stopped_at + SETTLE_S
        return super().is_done() and has_settled

    def check(self, events: Sequence[Event]) -> None:
        hashes = {machine.name: _hash_file(machine) for machine in self.world.members()}
        if len(set(hashes.values())) > 1:
            raise Violation(f"damage was not repaired: the files differ, {hashes}")


class Damaging(LoopingClient[Damage]):
    """Writes a large value, and has a disk mishandle one of its pages."""

    async def operate(self, client: TrioClient) -> None:
        workload = self.workload
        if (victim := workload.choose_victim()) is not None:
            workload.faults += 1
            # The disk recognizes the write to mishandle by this unique content.
            page = bytes([0xA0 + workload.faults]) * (state.PAGE_BYTES - 16)
            fault = WriteFault(self.random.choice(["lost", "flipped"]), "state.db", page)
            victim.damage_state(fault)
            put = client.put(
                f"unread/{workload.faults}", page * 4, timeout=as_duration(self.timeout_ms())
            )
            await self.call("put", put)
        await trio.sleep(self.random.uniform(0.2, 1))


def _hash_file(machine: Machine) -> str:
    """Hash the rows through a new connection, because the node's cache may hide the damage."""
    assert machine.node is not None, "checked when all agree"
    machine.node.machine.commit()
    try:
        with state.connected(machine.node.directory.state_path) as connection:
            return hash_slice(connection, []).digest.hex()
    except CorruptState as damage:
        return damage.detail
