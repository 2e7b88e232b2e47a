"""Pack a client's request with the verdict of the veto rules, which operations.py checks."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from cluster.core.machine.nesting import EFFECTS
from cluster.core.machine.operations import pack
from cluster.features.vetoes.evaluation import VetoVerdict
from cluster.features.vetoes.operations import (
    REFUSE,
    WITH_EFFECTS,
    WITH_VERDICT,
    is_for_handler,
)
from hooks.limits import (
    VETO_NOTES_MAX,
)
from pubsub.group_state.effect_unit import operations_of, replace_operations

_READS: Final = "kv.check"  # may begin the effects of an event
NO_VERSION: Final = 0  # a verdict with this rules version is always outdated


class ClientRequest(NamedTuple):
    """A packed operation, and its fields."""

    operation: bytes  # the packed request
    client_id: int
    seq: int
    name: str
    args: list[Any]
    actor: str | None
    meta: Any
    is_handler: bool = False  # from a handler or a job on this node

    @property
    def is_own(self) -> bool:
        """Whether a stopping node still commits it, as what its handlers and workers finished."""
        return self.is_handler or is_for_handler(self.name, self.args)


def with_verdict(
    request: ClientRequest, verdicts: Sequence[VetoVerdict], version: int, rounds: int
) -> bytes:
    """Pack a request, or its refusal, with the state that the verdict depends on. Hot path.

    `version` is that of the rules, and `rounds` counts the earlier evaluations of the request.
    Refused effects are replaced in `request.args`.
    """
    seen: dict[str, int] = {}
    notes: list[tuple[str, ...]] = []
    for verdict in verdicts:
        if (refusal := verdict.refusal) is not None:
            if request.name not in WITH_EFFECTS:
                if verdict.is_refused_for_listed_key and not rounds:
                    # A lagging node may list a key that is gone. By the next round it knows.
                    version = NO_VERSION
                # The rejection holds whatever happens to the request's other keys.
                key = refusal.about
                cause = [(key, verdict.seen[key])] if key in verdict.seen else []
                return wrap(request, [version, cause, [], REFUSE, refusal])
            # None of the effects is applied, and the event becomes a dead letter with the reason.
            # Its reads are checked first: if they are stale, the event runs again instead.
            unit = request.args[EFFECTS][verdict.items[0].unit]
            reads = [each for each in operations_of(unit)[:1] if each[0] == _READS]
            replace_operations(unit, [*reads, [REFUSE, refusal]])
        seen |= verdict.seen
        notes += verdict.notes
    del notes[VETO_NOTES_MAX:]
    return wrap(request, [version, list(seen.items()), notes, request.name, request.args])


def wrap(request: ClientRequest, args: list[Any]) -> bytes:
    """Pack `veto.judged [rules version, key revisions, warnings, name, args]` for a request."""
    return pack(request.client_id, request.seq, WITH_VERDICT, args, request.actor, request.meta)
