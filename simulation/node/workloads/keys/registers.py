"""Production clients write unique values to registers and read them, which must be linearizable."""

from collections.abc import Sequence
from random import Random

import trio

from simulation import linearizability
from simulation.history import History, Kind, Outcome
from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.events.event import Event, WriteData

BURST_PROBABILITY = 0.3
"""The share of a client's steps that run several operations concurrently."""
BURST_MAX = 5
BURST_NUMBER_STRIDE = 1_000
"""The spacing of the history's client numbers for the operations of one burst."""


class Registers(ClientsWorkload):
    """Several clients on a few keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.history = History()
        super().__init__(world, random, RegisterClient, range(world.options.clients))

    def count(self, kind: Kind) -> int:
        """Count the successful operations of a kind."""
        return sum(o.kind is kind and o.outcome is Outcome.OK for o in self.history.operations)

    def check(self, events: Sequence[Event]) -> None:
        """Compare the writes with the log, and check that the history is linearizable.

        An acknowledged write is exactly one event, a rejected write is none, and every event comes
        from a requested write.
        """
        written = [
            e.data[WriteData.VALUE].decode()
            for e in events
            if e.topic == "hooks.kv.write_committed" and (e.key or "").startswith("k")
        ]
        if len(set(written)) != len(written):
            raise Violation("the log has a write twice")
        requested = {o.value for o in self.history.operations if o.kind is Kind.WRITE}
        if unexpected := set(written) - requested:
            raise Violation(f"no client wrote {sorted(unexpected)}")
        present = set(written)
        for operation in self.history.operations:
            if operation.kind is not Kind.WRITE:
                continue
            is_present = operation.value in present
            if operation.outcome is Outcome.OK and not is_present:
                raise Violation(f"{operation.value} was acknowledged and is not in the log")
            if operation.outcome is Outcome.FAIL and is_present:
                raise Violation(f"{operation.value} was refused and is in the log")
        linearizability.require(self.history)


class RegisterClient(LoopingClient[Registers]):
    """Reads and writes, usually one operation at a time.

    Sometimes it sends a burst on one connection, so that the operations travel together. In the
    history, each of those has its own client.
    """

    written = 0

    async def operate(self, client: TrioClient) -> None:
        count = 1
        if self.random.random() < BURST_PROBABILITY:
            count = self.random.randint(2, BURST_MAX)
        async with trio.open_nursery() as nursery:
            for slot in range(count):
                nursery.start_soon(self._operate, client, self.number + slot * BURST_NUMBER_STRIDE)

    async def _operate(self, client: TrioClient, number: int) -> None:
        options = self.world.options
        key = f"k{self.random.randrange(options.keys)}"
        value: str | None = None
        if self.random.random() < options.write_share:
            self.written += 1
            value = f"v-{self.number}-{self.written}"
        kind = Kind.READ if value is None else Kind.WRITE
        history = self.workload.history
        operation = history.invoke(number, kind, key, value, trio.current_time())
        request = client.get(key) if value is None else client.put(key, value.encode())
        response = await self.call(f"{kind.value} {key} {value or ''}".strip(), request)
        if response.is_ok:
            result = None
            if value is None and response.result is not None:
                result = (response.result.value or b"").decode()
            history.ok(operation, result, trio.current_time())
        elif response.outcome is Outcome.FAIL:
            history.fail(operation, response.error, trio.current_time())
        else:
            history.info(operation, response.error, trio.current_time())
