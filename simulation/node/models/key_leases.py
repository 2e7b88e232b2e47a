"""Leases as docs/reference/locks.md describes them: their deadlines, and the keys that they delete.

The model follows all leases of a run, and the keys with one prefix. It learns a key's lease from
the write event, so it makes no difference which request or effect wrote the key.

`apply` gets each committed operation as a *step*, with its arguments and result, and raises
Violation if the product differs from the model. Deadlines are on the *elapsed clock*, which runs
only while there is a leader. The positional arguments are:

    lease.grant   [ttl_ms] -> lease id
    lease.renew   [lease ids] -> those that are gone
    lock.acquire  [key, value, ttl_ms], which also grants the lease that the key names
    lock.release  [key, ...] -> [..., whether it also revoked the lease]
    put           [key, value, ttl_ms, expected revision, lease id]
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

import apsw

from cluster.core.machine import kv_table
from cluster.features.leases import table
from simulation.node.models import AppliedStep, expect, expect_timer
from simulation.violation import Violation
from tremula.events.event import Event
from tremula.protocol import prefix_range

WRITE, DELETE, EXPIRED = (
    f"hooks.kv.{name}" for name in ("write_committed", "delete_committed", "ttl_expired")
)
EXPIRE = "kv.expire_leases"


@dataclass(slots=True)
class ModelLease:
    """A lease that was granted and is not deleted yet."""

    ttl_ms: int
    deadline_ms: int  # on the elapsed clock


def lease_in_key(key: str) -> int:
    """Return the lease id in a key of the form `NAME/<hex>`."""
    return int(key.rpartition("/")[2], 16)


class LeaseModel:
    """Checks every operation on leases, and the leased keys after it."""

    def __init__(self, prefix: str, lease_of: Callable[[Event], int | None]) -> None:
        """`lease_of` returns the lease that the workload gave to the key of a write event."""
        self.expired_s: dict[int, float] = {}  # when an entry first showed a deadline as passed
        self.revoked: set[int] = set()
        self._prefix = prefix
        self._lease_of = lease_of
        self._leases: dict[int, ModelLease] = {}
        self._keys: dict[str, int | None] = {}  # the lease of each key
        self._now_ms = 0

    def is_alive(self, lease_id: int) -> bool:
        return lease_id in self._leases and self._leases[lease_id].deadline_ms > self._now_ms

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        self._now_ms = step.elapsed_ms
        for lease_id in self._leases:
            if not self.is_alive(lease_id):
                self.expired_s.setdefault(lease_id, step.applied_s)
        events = [e for e in step.events if (e.key or "").startswith(self._prefix)]
        events = [e for e in events if e.topic in (WRITE, DELETE, EXPIRED)]
        if ended := self._apply_to_leases(step):
            self._end(step, ended, events)
        elif step.name.startswith(("lease.grant", "lease.renew")):
            expect(f"the events of {step.name}", list(step.events), [])
        else:
            self._apply_to_keys(step, events)
        if events or ended or step.name.startswith(("lease.", "lock.")):
            self._compare(connection)
        deadline_ms = min((lease.deadline_ms for lease in self._leases.values()), default=inf)
        expect_timer(connection, EXPIRE, None if deadline_ms == inf else int(deadline_ms))

    def _apply_to_leases(self, step: AppliedStep) -> list[int]:
        """Check the result of an operation on leases, and return the leases that it deletes."""
        match step.name, step.code:
            case "lease.grant", None:
                self._grant(step.result, step.args[0])
            case "lock.acquire", None:
                self._grant(lease_in_key(step.args[0]), step.args[2])
            case "lease.renew", None:
                gone = [each for each in step.args[0] if not self.is_alive(each)]
                expect("the leases that a renewal found gone", list(step.result), gone)
                for lease in (self._leases[each] for each in step.args[0] if each not in gone):
                    lease.deadline_ms = self._now_ms + lease.ttl_ms
            case "lease.revoke", None | "unknown_lease":
                is_alive = self.is_alive(step.args[0])
                expect("whether a lease could be revoked", step.code is None, is_alive)
                if is_alive:
                    self.revoked.add(step.args[0])
                    return [step.args[0]]
            case "lock.release", None if self.is_alive(lease_in_key(step.args[0])):
                return [lease_in_key(step.args[0])] if step.result[1] else []
            case "kv.expire_leases", None:
                now_ms = min(step.args[0], self._now_ms)
                due = sorted((lease.deadline_ms, each) for each, lease in self._leases.items())
                ended = [each for deadline_ms, each in due if deadline_ms <= now_ms]
                expect("the number of leases that expired", step.result, len(ended))
                return ended
            case "put", "unknown_lease" if self.is_alive(step.args[4]):
                raise Violation(f"a put was refused although lease {step.args[4]:x} is alive")
        return []

    def _grant(self, lease_id: int, ttl_ms: int) -> None:
        if lease_id in self._leases or lease_id in self.expired_s or lease_id in self.revoked:
            raise Violation(f"the lease id {lease_id:x} was granted twice")
        self._leases[lease_id] = ModelLease(ttl_ms, self._now_ms + ttl_ms)

    def _end(self, step: AppliedStep, ended: list[int], events: list[Event]) -> None:
        """Check that one operation deletes exactly the keys of the leases, and says why."""
        # `position` is where the event's data has the lease id.
        topic, position = (EXPIRED, 3) if step.name == EXPIRE else (DELETE, 2)
        expected = []
        for lease_id in ended:
            del self._leases[lease_id]
            for key in sorted(key for key, lease in self._keys.items() if lease == lease_id):
                del self._keys[key]
                is_released = step.name == "lock.release" and key == step.args[0]
                expected.append((topic, key, [] if is_released else [lease_id]))
        found = [(e.topic, e.key, list(e.data[position : position + 1])) for e in events]
        expect("the keys that were deleted with their lease", found, expected)

    def _apply_to_keys(self, step: AppliedStep, events: list[Event]) -> None:
        for event in events:
            key = event.key or ""
            if event.topic == EXPIRED:
                raise Violation(f"{key} expired without its lease, in {step.name}")
            if event.topic == DELETE:
                del self._keys[key]
                continue
            lease_id = self._keys[key] = self._lease_of(event)
            if lease_id is not None and not self.is_alive(lease_id):
                raise Violation(f"{key} was attached to lease {lease_id:x}, which is gone")

    def _compare(self, connection: apsw.Connection) -> None:
        stored = {each: table.find(connection, each) for each in self._leases}
        expect(
            "the deadlines of leases",
            {each: lease and lease.deadline_ms for each, lease in stored.items()},
            {each: lease.deadline_ms for each, lease in self._leases.items()},
        )
        expect("the number of stored leases", table.totals(connection).stored, len(self._leases))
        query = "SELECT key FROM kv WHERE key >= ? AND key < ?"
        keys = connection.execute(query, prefix_range(self._prefix)).fetchall()
        rows = [row for (key,) in keys if (row := kv_table.get(connection, str(key))) is not None]
        found = {row.key: [row.lease] for row in rows}
        expect("the keys and their leases", found, {k: [v] for k, v in self._keys.items()})
