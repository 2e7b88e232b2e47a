"""The committed log, applied without fast paths or caches, must give the state of the nodes.

Comparing nodes with each other misses a bug that they all have, such as a stale cache.

`PlainState` therefore applies the same entries to an extra in-memory state machine (the *replica*)
with those optimizations turned off. The end of a run compares the digest after each entry, and all
tables.
"""

from collections.abc import Sequence

import msgpack

from cluster.core.machine import kv_table, state
from cluster.core.machine.operations import VERSION
from cluster.core.node.node import Node
from pubsub import log
from simulation.fast_paths.plain_machine import WITHOUT_SHORTCUTS
from simulation.limits import overridden
from simulation.node.models import Model, Replica, expect
from simulation.node.observer import Observer, digest_tables
from simulation.violation import Violation

REOPEN_ENTRIES = 50
"""The replica is recreated this often, which also drops caches that cannot be turned off."""


class PlainState:
    """Follows the committed log with a `Replica`, which also runs the models."""

    def __init__(self, observer: Observer, models: Sequence[Model]) -> None:
        self.connection = state.open_state(state.MEMORY)
        self._observer = observer
        self._models = models
        self._replica: Replica | None = None  # until the cluster is formed
        self._digests: dict[int, bytes] = {}

    def catch_up(self) -> None:
        """Apply the entries that any node has applied since the last call."""
        archive = self._observer.archive
        if not archive.commands:
            return
        replica = self._replica or self._create_replica()
        with overridden(WITHOUT_SHORTCUTS):
            while replica.applied_index + 1 in archive.commands:
                index = replica.applied_index + 1
                replica.apply(index, *archive.commands[index])
                self._digests[index] = replica.digest
                if index % REOPEN_ENTRIES == 0:
                    replica.commit()
                    replica = Replica(self.connection, archive, self._models)
        self._replica = replica

    def _create_replica(self) -> Replica:
        identity = self._observer.identity
        assert identity is not None, "a node has applied an entry"
        self.connection.execute(
            "UPDATE meta SET cluster_id = ?, members = ?",
            (identity.cluster_id, msgpack.packb(identity.founders)),
        )
        state.store_entry_version(self.connection, VERSION)
        return Replica(self.connection, self._observer.archive, self._models)

    def compare(self, node: Node) -> None:
        """Compare each entry's results and events, and the tables of a node that is up to date."""
        for index, digest in self._digests.items():
            if self._observer.digests.get(index, digest) != digest:
                raise Violation(f"entry {index} has another outcome without caches and fast paths")
        assert self._replica is not None, "the run has entries"
        self._replica.commit()
        found = digest_tables(node.machine.connection)
        expect("the tables with caches and fast paths", found, digest_tables(self.connection))


def check_caches(node: Node) -> None:
    """Compare the events and keys that a node serves with those that it has stored."""
    machine = node.machine
    events = log.read(machine.connection, 1, 1 << 30, 1 << 40)
    for event in events:
        served = node.read_events(event.revision, 1, 1 << 40)
        expect(f"the cached event of {node.name}", served, [event])
    rows, _ = kv_table.range_(machine.connection, "", "", expired_until_ms=machine.expired_until_ms)
    stored = {row.key: row for row in rows}
    for key in dict.fromkeys(event.key for event in events if event.key):
        expect(f"the cached key of {node.name}", machine.get(key), stored.get(key))
