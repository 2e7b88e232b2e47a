"""Where the state machine holds requests to the veto rules: a verdict comes with the request.

A node judges what its client asks and proposes it as `veto.judged [version, seen, notes, name,
args]`: by which version of the rules, at which revisions of the keys that the rules looked at, and
with what rules of mode warn and audit object to. Where one of these has moved on meanwhile, and
where a request comes without a verdict although there are rules for it, the answer is a rejection
that changes nothing and is not remembered: the node asks the rules again. A refusal
(`veto.refuse`) is wrapped in the same way.

So no node has to know a rule in time, and no rule is evaluated here, where two releases would have
to agree on every word of it. Deciding code.
"""

from __future__ import annotations

from typing import Any, Final

from cluster.errors import VETOES_UNASKED
from cluster.machine import kv
from cluster.machine.entry import Entry
from cluster.machine.operations import EACH, JUDGED
from cluster.requests import REQUESTS
from hooks.configuration.definition import GROUP_PREFIX
from hooks.limits import VETO_NOTES_MAX
from hooks.vetoes import state as veto_state
from hooks.vetoes.rule import Mode
from pubsub.arguments import is_count, malformed
from pubsub.rejection import Rejection

UNJUDGED, OUTDATED = VETOES_UNASKED
"""There are rules that nobody has asked; they were, and what they went by has changed."""

WITH_EFFECTS: Final = frozenset(name for name, row in REQUESTS.items() if row.nests == "effects")
"""Requests that complete events, each with its effects."""
OPERATIONS: Final = {
    name: frozenset(row.vetoed.split())
    for name, row in REQUESTS.items()
    if row.vetoed and row.is_operation
}
"""What rules may be asked about each request. All others are never under veto."""

Note = tuple[str, veto_state.Objection]
Work = tuple[str, Any, list[Note]]
"""An operation and its arguments, and what rules object to that do not forbid it."""


def passed(apply: Entry, name: str, args: list[Any]) -> Work | Rejection:
    """What is to be done, or why the rules have to be asked first."""
    standing = apply.vetoes
    assert standing is not None, "there were rules once"
    if name == JUDGED:
        return _with_verdict(apply, standing, args)
    if is_concerned(standing, name, args) and not _is_of_hooks(apply.actor, name, args):
        return Rejection(UNJUDGED, "the cluster has veto rules that were not asked")
    return name, args, []


def is_concerned(standing: veto_state.Standing, name: str, args: list[Any]) -> bool:
    """Whether some rule may be about a request, by its name alone."""
    if name == EACH and args and args[0].__class__ is str:
        name = args[0]
    operations = OPERATIONS.get(name)
    if operations is None or standing.operations.isdisjoint(operations):
        return False
    return name not in WITH_EFFECTS or _has_effects(args)


def _with_verdict(apply: Entry, standing: veto_state.Standing, args: list[Any]) -> Work | Rejection:
    if len(args) != 5:
        return malformed("veto.judged: five arguments are needed")
    version, seen, notes, name, inner = args
    if name.__class__ is not str or name == JUDGED or inner.__class__ is not list:
        return malformed("veto.judged: an operation is needed")
    if version is None:  # what hooks do by themselves is never under veto
        return name, inner, []
    if _is_overtaken(standing, version):
        return Rejection(OUTDATED, "the veto rules have changed")
    if seen.__class__ is not list or notes.__class__ is not list or len(notes) > VETO_NOTES_MAX:
        return malformed("veto.judged: lists of keys and of objections are needed")
    for item in seen:
        if not (
            item.__class__ is list
            and len(item) == 2
            and item[0].__class__ is str
            and is_count(item[1])
        ):
            return malformed("veto.judged: a key and its revision are needed")
        if _has_moved(apply, *item):
            return Rejection(OUTDATED, f'key "{item[0]}" has changed')
    told: list[Note] = []
    for item in notes:
        objection = veto_state.objection_of(item[1:]) if item.__class__ is list else None
        if objection is None or item[0] not in _PASSING:
            return malformed("veto.judged: an objection is [mode, rule, operation, about, reason]")
        told.append((item[0], objection))
    return name, inner, told


def _is_overtaken(standing: veto_state.Standing, version: Any) -> bool:
    return bool(version != standing.version)


def _has_moved(apply: Entry, key: str, revision: int) -> bool:
    found = kv.standing(apply, key, kv.over_ms(apply.steady_ms, apply.version))
    return revision != (0 if found is None else found[1])


def _has_effects(args: list[Any]) -> bool:
    return len(args) > 3 and bool(args[3])


def _is_of_hooks(actor: str | None, name: str, args: list[Any]) -> bool:
    """Whether a node does this for its handlers: that is never under veto, or a rule could stop
    what would mend it."""
    if name not in WITH_EFFECTS:
        return False
    group = args[0]
    is_handlers = group.__class__ is str and group.startswith(GROUP_PREFIX)
    return is_handlers or (actor or "").startswith(HOOKS_OF)


HOOKS_OF: Final = "hooks@"
"""How the principal of a node begins that acts for its hooks (cluster/node/local_client.py)."""
_PASSING: Final = (str(Mode.WARN), str(Mode.AUDIT))
