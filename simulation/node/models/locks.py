"""Locks, semaphores and elections as docs/reference/locks.md describes them.

The queue of a lock is its keys in the order of their creation. The model checks the lock's events,
the results of requests and every fenced transaction against that queue.

`apply` gets each committed operation as a *step*. A *contender* holds or waits for a lock through
its key `NAME/LEASE`. Its *token* is the revision that created the key. A *fenced* transaction has a
condition that passes only while that token holds the lock.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf

import apsw

from simulation.node.models import AppliedStep, expect
from simulation.node.models.key_leases import DELETE, EXPIRED, WRITE, LeaseModel, lease_in_key
from simulation.violation import Violation
from tremula.events.event import Event, LockData, WriteData

ACQUIRED, RELEASED, LOST = (f"hooks.lock.{name}" for name in ("acquired", "released", "lost"))


@dataclass(slots=True)
class ModelContender:
    """A key of a lock. Its times are those at which a node first applied the change."""

    key: str
    token: int
    values: list[bytes] = field(default_factory=list)
    acquired_s: float = inf
    is_broken: bool = False  # another client ended it, which its own client learns only later

    @property
    def lease(self) -> int:
        return lease_in_key(self.key)


class LockModel:
    """Models the locks with the given names. It must follow `leases` in the list of models."""

    def __init__(self, limits: Mapping[str, int], leases: LeaseModel) -> None:
        self.contenders: dict[int, ModelContender] = {}  # all so far, by token
        self._limits = limits
        self._leases = leases
        self._queues: dict[str, dict[str, ModelContender]] = {name: {} for name in limits}
        self._holders: dict[str, list[ModelContender]] = {name: [] for name in limits}

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        self._check_result(step)
        for event in step.events:
            if event.topic in (ACQUIRED, RELEASED, LOST) and event.key in self._limits:
                self._change_holders(step, event.key or "", event)
            elif (name := (event.key or "").rpartition("/")[0]) in self._limits:
                self._change_queue(step, self._queues[name], event)
        for name, holders in self._holders.items():
            if gone := [each for each in holders if each.key not in self._queues[name]]:
                raise Violation(f"no event reports the end of {gone}")
            waiter = self._first_waiter(name)
            if waiter and len(holders) < self._limits[name] and self._leases.is_alive(waiter.lease):
                raise Violation(f"{name} is free, and was not handed to {waiter}")

    def _check_result(self, step: AppliedStep) -> None:
        """Check the results that depend on the state before the step."""
        if step.name == "txn" and step.code is None:
            for name, field_name, _, token in step.args[0]:
                if field_name == "lock":
                    is_held = any(
                        each.token == token and self._leases.is_alive(each.lease)
                        for each in self._holders[name]
                    )
                    expect(f"whether a write with token {token} passed", step.result[0], is_held)
        elif step.name == "lock.acquire" and step.code in (None, "lock_held"):
            # It takes `[key, value, ttl_ms, options]`, and returns `[token, whether it holds]`.
            name = step.args[0].rpartition("/")[0]
            is_free = len(self._holders[name]) < self._limits[name] and not self._first_waiter(name)
            expect(
                f"whether {name} was acquired at once", not step.code and step.result[1], is_free
            )
            expect(
                "whether a try was refused", bool(step.code), not (is_free or step.args[3]["wait"])
            )

    def _change_queue(
        self, step: AppliedStep, queue: dict[str, ModelContender], event: Event
    ) -> None:
        key = event.key or ""
        if event.topic == WRITE:
            contender = queue.setdefault(key, ModelContender(key, event.revision))
            contender.values.append(event.data[WriteData.VALUE])
            self.contenders[contender.token] = contender
        elif event.topic in (DELETE, EXPIRED):
            queue.pop(key).is_broken = step.name in ("delete", "lease.revoke")

    def _change_holders(self, step: AppliedStep, name: str, event: Event) -> None:
        holders, contender = self._holders[name], self.contenders.get(event.data[LockData.TOKEN])
        if contender is None or contender.key != event.data[LockData.HOLDER_KEY]:
            raise Violation(f"the token of {event} is not the create revision of its key")
        if event.topic != ACQUIRED:
            if contender not in holders or contender.key in self._queues[name]:
                raise Violation(f"{event} is not the end of a holder")
            expect(
                "the event for a holder's end", event.topic == RELEASED, step.name == "lock.release"
            )
            holders.remove(contender)
            return
        if len(holders) >= self._limits[name]:
            raise Violation(f"{name} has too many holders: {holders} and {contender}")
        if contender is not self._first_waiter(name):
            raise Violation(f"{contender} overtook {self._first_waiter(name)}")
        if not self._leases.is_alive(contender.lease):
            raise Violation(f"{contender} acquired {name} after its lease had ended")
        contender.acquired_s = step.applied_s
        holders.append(contender)

    def _first_waiter(self, name: str) -> ModelContender | None:
        return next((each for each in self._queues[name].values() if each.acquired_s == inf), None)
