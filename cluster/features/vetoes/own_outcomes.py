"""Pass the outcomes of a node's own handlers and jobs to the rules that cover handlers."""

from functools import partial

import msgpack

from cluster.core.machine.nesting import EFFECTS
from cluster.core.machine.operations import pack
from cluster.core.node.replica import Replica
from cluster.features.vetoes.gate import VetoGate
from cluster.features.vetoes.operations import FROM_EXECUTORS, WITH_EFFECTS
from pubsub.group_state.effect_unit import replace_operations
from tremula.errors import LimitExceeded, Malformed
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection


def submit_own(replica: Replica, gate: VetoGate, operation: bytes, done: Done) -> None:
    """Propose an operation of the node's local client. Hot path."""
    if gate.covers_handlers:
        _, _, name, args, *_ = msgpack.unpackb(operation, strict_map_key=False)
        if name in WITH_EFFECTS and args[EFFECTS]:
            done = partial(_refuse_invalid, gate, operation, done)
        if name in FROM_EXECUTORS:
            gate.submit_for_handler(operation, done)
            return
    replica.propose(operation, done, is_own=True)


def _refuse_invalid(gate: VetoGate, operation: bytes, done: Done, result: object) -> None:
    """Fail the one event whose effects the rules cannot read. Retries would hold up the others."""
    if not isinstance(result, Malformed | LimitExceeded):
        done(result)
        return
    client_id, seq, name, args, actor, meta = msgpack.unpackb(operation)
    units = args[EFFECTS]
    if len(units) > 1:
        done(Rejection("too_costly", "halving it finds the invalid effect"))
        return
    replace_operations(units[0], [["hook.refuse", [result.kind, result.message()]]])
    gate.submit_for_handler(pack(client_id, seq, name, args, actor, meta), done)
