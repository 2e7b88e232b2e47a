"""The state machine without its fast paths. A new fast path gets its switch here."""

from functools import partial
from typing import Any, Final

import apsw

from cluster.core.machine.machine import Machine
from cluster.core.machine.results import Applied
from simulation.limits import overridden

WITHOUT_SHORTCUTS: Final = {
    "cluster.core.machine.apply_context:ROW_VALUE_BYTES_MAX": -1,
    "cluster.core.machine.key_history.history:SLICE_BYTES": 1 << 62,
    "cluster.core.machine.key_history.history:_BUFFERED_BYTES_MAX": 0,
    "cluster.core.machine.machine:_BULK_OPERATIONS": {},
    "cluster.core.machine.publishing:_are_plain": lambda items, version: False,
    "cluster.core.machine.transactions:_may_be_rejected": lambda items: True,
}
"""These change no outcome, whatever the log has."""
_WITHOUT_BULK_ACKS: Final = {
    "pubsub.consumer_groups.competing_settle:_plain_acks": lambda items: None,
}
"""Bulk acks complete events in the order of their leases, so the items must have that order."""


def apply_plainly(
    connection: apsw.Connection, index: int, command: bytes
) -> tuple[Machine, Applied]:
    """Apply and commit one entry with a new machine, which has nothing in its caches."""
    with overridden({**WITHOUT_SHORTCUTS, **_WITHOUT_BULK_ACKS}):
        machine = _PlainMachine(connection)
        applied = machine.apply(index, 1, command)
        machine.commit()
    return machine, applied


class _PlainMachine(Machine):
    def __init__(self, connection: apsw.Connection) -> None:
        super().__init__(connection)
        # Each request of a series is looked up and recorded alone.
        self._sessions.is_next_seq = lambda client_id, seq, actor: False  # type: ignore[method-assign]

    def _run(self, name: str, args: Any) -> Any:
        """Use a savepoint also for the operations that claim to check before they write."""
        return self._apply.atomically(partial(super()._run, name, args))

    def _finish_entry(self, index: int, term: int, command: bytes, results: list[Any]) -> Applied:
        """Match each event, also if all have one topic and key."""
        self._apply._shared_terms = ()
        return super()._finish_entry(index, term, command, results)
