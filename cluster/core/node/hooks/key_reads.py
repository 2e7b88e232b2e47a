"""Serve the reads of hooks' stores, on this node and in its workers (docs/adr/0117)."""

from collections.abc import Sequence
from typing import Final

from cluster.core.node.replica import Replica
from cluster.core.server.server import Server
from tremula.runtime.api.key_reader import OnValues, Values
from tremula.values import expiries

_VALUES_BYTES_MAX: Final = 256 * 1024  # the client port has flow control for larger reads


class KeyReads:
    """Its `read` is a `KeyReader`."""

    def __init__(self, replica: Replica) -> None:
        self.server: Server | None = None  # set by a plugin; it counts reads and their faults
        self._replica = replica

    def read(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        """Hot path."""
        engine, server = self._replica.engine, self.server
        if engine is None or server is None or not all(type(key) is str for key in keys):
            return done(None)
        server.counts.add("reads_local" if is_local else "reads_linearizable", len(keys))
        if is_local:
            done(self._values_of(keys, server))
        else:
            engine.read(lambda error: done(None if error else self._values_of(keys, server)))

    def _values_of(self, keys: Sequence[str], server: Server) -> Values:
        get, bytes_left = self._replica.machine.get, _VALUES_BYTES_MAX
        values: list[bytes | None] = []
        expiring = []
        for key in keys:
            try:
                row = get(key)
            except Exception as error:
                # A damaged page has rolled back applied entries, which no other read may miss.
                server.contain_fault("get", error)
                return None
            values.append(value := None if row is None else row.value)
            bytes_left -= len(value or b"")
            if bytes_left < 0:
                return None
            if row is not None and expiries.is_in_row(row):
                expiring.append(key)
        return values, expiring
