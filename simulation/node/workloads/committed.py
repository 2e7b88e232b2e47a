"""The committed entries of a run, for models that need the clocks that the leader stamped."""

from typing import NamedTuple

import msgpack

from cluster.core.machine import state
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import REGULAR
from simulation.node.environment import Environment
from tremula.errors import RIGHTS_CHANGED, VETO_REEVALUATE_CODES
from tremula.values.rejection import Rejection


class CommittedEntry(NamedTuple):
    """The clocks of an entry, and its packed operations."""

    steady_ms: int
    elapsed_ms: int
    operations: bytes


def committed_entries(world: Environment) -> dict[int, CommittedEntry]:
    """Return the stamped entries that any node was seen to apply, by log index."""
    found = {}
    for index, (_, command) in world.observer.invariants.applied.items():
        if len(command) > 1:
            _, steady_ms, elapsed_ms, *rest = msgpack.unpackb(command[1:])
            operations = b"".join(rest[0]) if command[0] == REGULAR else b""
            found[index] = CommittedEntry(steady_ms, elapsed_ms, operations)
    return found


def without_outdated_verdicts(
    world: Environment, entries: dict[int, CommittedEntry]
) -> dict[int, CommittedEntry]:
    """Drop the operations that were not executed because their rules or rights had changed."""
    codes = {RIGHTS_CHANGED, *VETO_REEVALUATE_CODES}
    found, machine = dict(entries), Machine(state.open_state(state.MEMORY))
    while logged := world.archive.commands.get(index := machine.applied_index + 1):
        term, command = logged
        results = machine.apply(index, term, command).results
        if index in found and command[0] == REGULAR:
            executed = (
                operation
                for operation, result in zip(msgpack.unpackb(command[1:])[3], results, strict=True)
                if not (isinstance(result, Rejection) and result.code in codes)
            )
            found[index] = found[index]._replace(operations=b"".join(executed))
    return found
