"""The history of keys as etcd's clients must see it, derived from the events of the log.

It shares nothing with the history table, against which watches and reads are served.

`apply` gets each committed operation as a *step*. In our log each change has its own revision, but
in etcd all changes of a transaction share one, as do the deletions of one lease. The model gives
them the revision of the first of those changes.
"""

from typing import Any, NamedTuple

import apsw

from cluster.core.machine.key_history import history
from simulation.node.models import AppliedStep
from simulation.node.models.key_leases import DELETE, EXPIRED, WRITE
from simulation.violation import Violation
from tremula.events.event import DeleteData, ExpiryData, WriteData

Row = list[Any]
"""A key, its value, its create and mod revisions, and its version."""


class ModelChange(NamedTuple):
    """One change of a key. `kv` is None if the key was deleted."""

    revision: int
    key: bytes
    kv: Row | None
    prev: Row | None
    operation: int  # the same for the changes of one transaction


class HistoryModel:
    """Follows the keys with one prefix, and checks the revisions of etcd transactions."""

    def __init__(self, prefix: str) -> None:
        self.changes: list[ModelChange] = []
        self.floor = 0  # the highest revision that was compacted
        self._prefix = prefix
        self._rows: dict[bytes, Row] = {}

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if step.name == "etcd.compact" and step.code is None:
            self.floor = step.args[0]
        bounds = history.bounds(connection)
        if bounds is not None and step.name.startswith(("etcd.declare", "etcd.trim", "erasure.")):
            self.floor = bounds.floor
        events = [each for each in step.events if each.topic in (WRITE, DELETE, EXPIRED)]
        events = [each for each in events if (each.key or "").startswith(self._prefix)]
        first_of_lease: dict[int, int] = {}
        for event in events:
            revision, operation = event.revision, events[0].revision
            if step.name == "etcd.txn":
                revision = step.result[0]
                if revision != operation:
                    raise Violation(f"a transaction has revision {revision}, expected {operation}")
            elif step.name in ("lease.revoke", "kv.expire_leases") and bounds is not None:
                layout = ExpiryData if event.topic == EXPIRED else DeleteData
                lease_id = event.data[layout.LEASE]
                revision = operation = first_of_lease.setdefault(lease_id, revision)
            key = (event.key or "").encode()
            prev, kv = self._rows.pop(key, None), None
            if event.topic == WRITE:
                created, version = (revision, 1) if prev is None else (prev[2], prev[4] + 1)
                value = event.data[WriteData.VALUE]
                kv = self._rows[key] = [key, value, created, revision, version]
            self.changes.append(ModelChange(revision, key, kv, prev, operation))

    def rows_at(self, revision: int) -> list[Row]:
        """Return the keys at a revision, in order."""
        rows = {each.key: each.kv for each in self.changes if each.revision <= revision}
        return sorted(row for row in rows.values() if row is not None)
