"""The state machine's side of veto rules: check the verdict that comes with a request.

A *veto rule* can refuse a write, and a *verdict* is the result of evaluating the rules. A node
evaluates them for its client's request and proposes it as `veto.judged [version, seen, notes, name,
args]`. This carries the version of the rules, the revisions of the keys that they read, and the
objections of rules in warn or audit mode. A rejection (`veto.refuse`) is wrapped in the same way.

Where the state decides which keys a request deletes, `seen` also has the item `ANY_NEW_KEY`: with
the revision at which a range was listed, or with a digest of a lease's keys.

The entry is rejected if the version or a revision has changed, or if rules apply to a request that
has no verdict. That rejection changes nothing and is not remembered, and the node evaluates the
rules again.

As a result, a node may learn of a rule late. No rule is evaluated during apply, where two releases
would have to agree on every detail. Pure code, no I/O.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine import kv, kv_table
from cluster.core.machine.apply_context import Admitted, ApplyContext
from cluster.core.machine.nesting import EFFECTS
from cluster.core.machine.operations import EACH, is_text
from cluster.core.machine.transactions import MORE_ITEMS_SINCE
from cluster.features.etcd import vetoes as etcd_vetoes
from cluster.features.leases import table as lease_table
from cluster.features.vetoes.unchecked_repairs import REPAIRS, report_unchecked_repair
from hooks.configuration.definition import GROUP_PREFIX
from hooks.limits import VETO_NOTES_MAX
from hooks.replicated import worker_hooks
from hooks.vetoes import state as veto_state
from hooks.vetoes.rule import NO_REASON, Mode, Operation
from tremula.errors import VETO_REEVALUATE_CODES
from tremula.events.event import VETO_OVERRIDDEN
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

WITH_VERDICT: Final = "veto.judged"
"""Wraps an operation with the verdict of the veto rules."""
OVERRIDE: Final = "veto.override"
"""Wraps an operation that bypasses the veto rules."""
REFUSE: Final = "veto.refuse"
"""Proposed instead of an operation that a rule has vetoed."""

UNEVALUATED, OUTDATED = VETO_REEVALUATE_CODES
"""Rejection codes: the rules were not evaluated, or their inputs have changed since."""
_UNEVALUATED: Final = Rejection(UNEVALUATED, "the cluster's veto rules were not evaluated")

LEASE_KEYS_SINCE: Final = 11
"""The entry version from which the verdict on a revocation names the lease's keys."""

WITH_EFFECTS: Final = frozenset(name for name, row in REQUESTS.items() if row.nests == "effects")
"""Requests that complete events, each with its effects."""
FROM_EXECUTORS: Final = WITH_EFFECTS | {"job.define"}
"""The requests that a node sends for its own handlers and jobs, and that a rule may cover."""
OPERATIONS: Final = {
    name: frozenset(row.vetoed.split())
    for name, row in REQUESTS.items()
    if row.vetoed and row.is_operation
}
"""The veto operations that each request can perform. Rules never apply to other requests."""

Note = tuple[str, veto_state.Objection]
"""The mode and the objection of a rule in warn or audit mode."""


class RuleCache:
    """The active rules, or None if the cluster has never had any."""

    active: veto_state.ActiveRules | None = None


def load_rules(apply: ApplyContext) -> None:
    """Read the rules if they have changed. From the first one on, operations need a verdict."""
    cache = apply.states[RuleCache]
    version = apply.execute("SELECT version FROM veto_state").get
    if version != (cache.active and cache.active.version):
        cache.active = veto_state.load(apply.connection)
        apply.gate = check_verdict


def _change_rules(change: Callable[..., Any], apply: ApplyContext, *args: Any) -> Any:
    result = change(apply, *args)
    load_rules(apply)
    return result


define: Final = partial(_change_rules, veto_state.define)
remove: Final = partial(_change_rules, veto_state.remove)
enable: Final = partial(_change_rules, veto_state.enable)
disable: Final = partial(_change_rules, veto_state.disable)
forget_node: Final = partial(_change_rules, veto_state.forget_node)


def declare(apply: ApplyContext, node: Any, rules: Any) -> Any:
    """`veto.declare [node, rules]`."""
    return apply.reject_non_member(node) or _change_rules(veto_state.declare, apply, node, rules)


def override(apply: ApplyContext, reason: Any, name: Any, args: Any) -> Any:
    """`veto.override [reason, name, args]`: apply an operation without evaluating the veto
    rules, and emit an event that records the override."""
    is_known = name.__class__ is str and name in REQUESTS and REQUESTS[name].since <= apply.version
    if not (is_known and REQUESTS[name].is_overridable):
        return malformed("veto.override: expected a request that veto rules apply to")
    if args.__class__ is not list:
        return malformed("veto.override: expected the request's arguments as a list")
    if not reason or not is_text(reason, NAME_BYTES_MAX):
        return malformed(NO_REASON)
    result = apply.run_request(name, args)
    if not isinstance(result, Rejection):
        about = args[0] if args and is_text(args[0], KEY_BYTES_MAX) else None
        apply.emit(VETO_OVERRIDDEN, None, (name, about, reason), apply.meta)
    return result


def check_verdict(apply: ApplyContext, name: str, args: list[Any]) -> Admitted | Rejection:
    """Decide whether an operation may be applied. Apply calls this once there have been rules.

    Return a rejection if the rules must be evaluated first. Otherwise return the unwrapped
    operation: `(name, args, a function to call first unless the request is a retry)`.
    """
    active = apply.states[RuleCache].active
    assert active is not None, "there were rules once"
    if name == WITH_VERDICT:
        return _with_verdict(apply, active, args)
    if name in REPAIRS:
        return name, args, partial(report_unchecked_repair, apply, active, name, args)
    needs_verdict = may_apply(active, name, args, apply.version)
    if not needs_verdict:
        return name, args, None
    return _if_exempt(active, name, args) if _is_from_handlers(apply, name, args) else _UNEVALUATED


def _if_exempt(active: veto_state.ActiveRules, name: str, args: list[Any]) -> Admitted | Rejection:
    """Admit an operation of a node's handler without a verdict, unless a rule may cover it."""
    if active.for_handlers is not None and may_apply(active.for_handlers, name, args):
        return _UNEVALUATED
    return name, args, None


def may_apply(
    active: veto_state.ActiveRules, name: str, args: list[Any], version: int = MORE_ITEMS_SINCE
) -> bool:
    """Return whether a rule may apply to a request, without examining its keys or topics."""
    if name == EACH and args and args[0].__class__ is str:
        name = args[0]
    operations = OPERATIONS.get(name)
    if version < MORE_ITEMS_SINCE and name in ("batch", "txn"):
        operations = OPERATIONS[name] - {Operation.RESPOND.value}
    if operations is None or active.operations.isdisjoint(operations):
        return False
    if name == "job.define":
        return _has_schedules(args)
    return name not in WITH_EFFECTS or _has_effects(args)


def lease_digest(connection: apsw.Connection, active: veto_state.ActiveRules, lease_id: int) -> int:
    """Identify those keys of a lease whose deletion a rule may refuse."""
    guarded = tuple(rule.keys or "" for rule in active.rules if Operation.DELETE in rule.operations)
    keys = [key for key in lease_table.keys_of(connection, lease_id) if key.startswith(guarded)]
    return int.from_bytes(blake2b(msgpack.packb(keys), digest_size=7).digest())


def _with_verdict(
    apply: ApplyContext, active: veto_state.ActiveRules, args: list[Any]
) -> Admitted | Rejection:
    """Unwrap `veto.judged`, unless the rules or the keys that they read have changed since."""
    if len(args) != 5:
        return malformed("veto.judged: expected five arguments")
    version, seen, notes, name, inner = args
    if name.__class__ is not str or name == WITH_VERDICT or inner.__class__ is not list:
        return malformed("veto.judged: expected an operation")
    if version is None:  # from the client of a handler
        return _if_exempt(active, name, inner)
    if _is_outdated(active, version):
        return Rejection(OUTDATED, "the veto rules have changed")
    if seen.__class__ is not list or notes.__class__ is not list or len(notes) > VETO_NOTES_MAX:
        return malformed("veto.judged: expected lists of keys and of objections")
    for item in seen:
        if not (
            item.__class__ is list
            and len(item) == 2
            and item[0].__class__ is str
            and is_count(item[1])
        ):
            return malformed("veto.judged: expected a key and its revision")
        key, revision = item
        if name == "etcd.txn" and key == etcd_vetoes.ANY_NEW_KEY:
            if etcd_vetoes.has_new_key(apply.connection, active.rules, inner, revision):
                return Rejection(OUTDATED, "a deleted range has a new key")
        elif name == "lease.revoke" and key == etcd_vetoes.ANY_NEW_KEY:
            if _has_lease_changed(apply, active, inner, revision):
                return Rejection(OUTDATED, "the lease has other keys")
        elif _has_key_changed(apply, key, revision):
            return Rejection(OUTDATED, f'key "{key}" has changed')
    parsed_notes: list[Note] = []
    for item in notes:
        objection = veto_state.objection_of(item[1:]) if item.__class__ is list else None
        if objection is None or item[0] not in _PASSING:
            return malformed("veto.judged: an objection is [mode, rule, operation, about, reason]")
        parsed_notes.append((item[0], objection))
    record = partial(veto_state.record_objections, apply, parsed_notes) if parsed_notes else None
    return name, inner, record


def _is_outdated(active: veto_state.ActiveRules, version: Any) -> bool:
    return bool(version != active.version)


def _has_key_changed(apply: ApplyContext, key: str, revision: int) -> bool:
    found = kv_table.get_revisions(apply, key, kv.over_ms(apply.steady_ms, apply.version))
    _, mod_revision, _ = found or (0, 0, 0)
    return revision != mod_revision


def _has_lease_changed(
    apply: ApplyContext, active: veto_state.ActiveRules, args: list[Any], digest: int
) -> bool:
    if apply.version < LEASE_KEYS_SINCE or not (args and is_count(args[0])):
        return digest != 0
    return digest != lease_digest(apply.connection, active, args[0])


def _has_effects(args: list[Any]) -> bool:
    return len(args) > EFFECTS and bool(args[EFFECTS])


def _has_schedules(args: list[Any]) -> bool:
    """Check whether a function in the arguments of `job.define` declares a schedule."""
    match args:
        case [_, _, list(functions), *_]:
            return any(isinstance(each, dict) and each.get("schedules") for each in functions)
    return False


def is_for_handler(name: str, args: list[Any]) -> bool:
    """Return whether a request completes the events of a handler, which only a node may send."""
    group = args[0] if name in WITH_EFFECTS and args else None
    return isinstance(group, str) and group.startswith(GROUP_PREFIX)


def _is_from_handlers(apply: ApplyContext, name: str, args: list[Any]) -> bool:
    """Return whether a node sends this for its own handlers, as opposed to a worker's.

    Such requests are exempt by default, so that a rule cannot block its own fix.
    """
    if name not in FROM_EXECUTORS:
        return False
    if (apply.actor or "").startswith(HOOKS_PRINCIPAL_PREFIX):
        return True
    if not is_for_handler(name, args):
        return False
    return worker_hooks.find(apply.connection, args[0].removeprefix(GROUP_PREFIX)) is None


HOOKS_PRINCIPAL_PREFIX: Final = "hooks@"
"""The principal prefix of a node acting for its hooks (cluster/core/node/local_client.py)."""
_PASSING: Final = (str(Mode.WARN), str(Mode.AUDIT))
