"""Extra requests that must change nothing: resent requests, and batches that fail.

They are built from the requests and keys of all other workloads, which the run's *archive* of
applied entries provides. They are submitted inside a node, as if they had been delayed on their way
to the leader.
"""

from abc import ABC, abstractmethod
from functools import partial
from random import Random

import msgpack
import trio

from cluster.core.machine.operations import EACH, pack
from cluster.core.machine.results import Each
from cluster.core.node.node import Node
from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.events.publishers import IMPOSSIBLE_REVISION
from simulation.node.workloads.submissions import WRITE
from simulation.violation import Violation
from tremula.errors import TremulaError
from tremula.values.rejection import Rejection

PAUSE_S = 1.0  # on average
BURST = 8
RECENT = 50
"""The number of entries or events that count as recent."""
SERIES_MARK = msgpack.packb(EACH)


class Interference(Workload, ABC):
    """Sends bursts to random nodes during the safety phase."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.tasks.append(self._run)

    async def _run(self) -> None:
        while not (self.stopping or self.world.is_in_liveness_phase):
            machine = self.random.choice(list(self.world.machines.values()))
            if machine.is_up and machine.node is not None and machine.has_core:
                self.send_burst(machine.node)
            await trio.sleep(self.random.expovariate(1 / PAUSE_S))

    @abstractmethod
    def send_burst(self, node: Node) -> None: ...


class Resends(Interference):
    """Repeats requests that have succeeded. Each gets its first result again, or is refused."""

    def send_burst(self, node: Node) -> None:
        if self.world.has_erasures:
            return  # a repetition would put an erased value into the Raft log again
        archive = self.world.archive
        indexes = list(archive.commands)
        if self.random.random() < 0.5:  # the sessions of older ones are mostly closed
            indexes = indexes[-RECENT:]
        # A series (several requests in one operation) is rare, and separate code detects its
        # repetition, so always resend the newest ones.
        series = [index for index in indexes if SERIES_MARK in archive.commands[index][1]]
        for index in self.random.sample(indexes, min(BURST, len(indexes))) + series[-2:]:
            _, command = archive.commands[index]
            if not command.startswith(b"\x00"):  # only regular entries carry operations
                continue
            payloads = msgpack.unpackb(command[1:])[3]  # the entry's packed operations
            for payload, result in zip(payloads, archive.results[index], strict=True):
                session, _, name, *_ = msgpack.unpackb(payload)
                if session and _has_succeeded(result):
                    what = f"{name} of entry {index}"
                    self.world.record(node.name, f"gets {what} again")
                    node.submit(payload, partial(self._check_result, what, result))

    def _check_result(self, what: str, first: object, again: object) -> None:
        if _has_succeeded(again) and msgpack.packb(again) != msgpack.packb(first):
            self.world.fail(Violation(f"{what} returned {first}, and {again} when it was resent"))


class Rollbacks(Interference):
    """Overwrites and deletes the keys of any feature, in a batch whose last item fails."""

    def send_burst(self, node: Node) -> None:
        keys = [event.key for event in self.world.archive.events[-RECENT:] if event.topic == WRITE]
        if not keys:
            return
        items: list[list[object]] = []
        for key in self.random.choices(keys, k=BURST):
            items.append(["put", key, b"undone"] if self.random.random() < 0.5 else ["delete", key])
        items.append(["delete", keys[0], IMPOSSIBLE_REVISION])
        self.world.record(node.name, f"gets a batch that fails: {items}")
        node.submit(pack(0, 0, "batch", [items]), self._check_result)  # without a session

    def _check_result(self, result: object) -> None:
        if _has_succeeded(result):
            self.world.fail(Violation(f"a batch with an impossible revision returned {result}"))


def _has_succeeded(result: object) -> bool:
    if isinstance(result, Each):
        return all(map(_has_succeeded, result))
    return not isinstance(result, Rejection | TremulaError)
