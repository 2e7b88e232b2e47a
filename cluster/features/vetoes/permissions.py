"""The grants that veto rules require, and the redaction of what their objections quote.

A *veto rule* sees writes before they are applied, and can refuse them. That could reveal data in
two ways. A rule with `ask` publishes each write to a topic, so its author must be allowed to read
those writes. And the reason of an objection may quote a value, so only readers of that value see
it. The request table refers to the functions in `RULES` by name.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args, named
from cluster.core.access.event_permissions import ALL_DATA, ALL_KEYS
from cluster.core.access.permissions import (
    as_list,
    as_text,
    by_first_argument,
    needs_for_operation,
    rule_of,
)
from cluster.core.access.redaction import REDACTED, Row, without
from cluster.core.access.rules import AccessRules, Grants, Needs, Quote, Redacting
from cluster.core.access.targets import named_target
from cluster.core.machine.access.grants import ALL_NAMES, ALL_TOPICS, Need, first_missing
from cluster.features.etcd.permissions import needs_for_stored_data
from cluster.features.leases.permissions import writable_prefixes
from hooks.configuration.vetoes import parse_veto
from hooks.vetoes import state as veto_state
from hooks.vetoes.rule import Operation, Rule
from hooks.vetoes.state import VETOED, ActiveRules
from tremula.protocol import prefix_range
from tremula.requests import REQUESTS
from tremula.values.rejection import Rejection


def _new_rule(args: Args, connection: apsw.Connection) -> Needs:
    declared = parse_veto(args.rule, is_protocol=True)[0] if "ask" in args.rule else None
    return () if declared is None else _published_by_rule(declared.rule)


def _stored_rule(name: str, connection: apsw.Connection) -> Needs:
    for status in veto_state.listing(connection):
        if status.rule.name == name:
            yield from _published_by_rule(status.rule)


def _published_by_rule(rule: Rule) -> Needs:
    """A rule with `ask` publishes each write in its scope to that topic."""
    if rule.ask is None:
        return
    yield Need("topics.publish", rule.ask)
    for operation in rule.operations:
        if operation in (Operation.PUT, Operation.DELETE):
            yield Need("keys.read", *(prefix_range(rule.keys) if rule.keys else ALL_KEYS))
        elif operation is Operation.JOB:
            yield Need("jobs.read", rule.queues or ALL_NAMES)
        elif operation is not Operation.MEMBER:
            yield Need("topics.read", rule.topics or ALL_TOPICS)


def _override(args: Args, connection: apsw.Connection) -> Needs:
    """An override skips the veto rules, but the operation still needs its usual permissions."""
    yield Need("vetoes.override")
    row = REQUESTS.get(as_text(args.name))
    if row and row.is_overridable:
        yield from rule_of(row.name)(named(row.name, as_list(args.args)), connection)
    else:
        yield from needs_for_operation(args.name, as_list(args.args), connection)


def needs_for_objection(operation: str, about: str) -> Iterator[Need]:
    """Yield the needs for reading what a veto rule objected to. Its reason may quote the value."""
    if operation in (Operation.PUT, Operation.DELETE):
        yield Need("keys.read", about)
    elif operation == Operation.JOB:
        yield Need("jobs.read", about)
    elif operation != Operation.MEMBER:
        yield Need("topics.read", about)


def _rule(rule: Row, request: Redacting) -> Row:
    last = rule["last"]
    if last is None or request.allows(needs_for_objection(last["operation"], last["about"])):
        return rule
    return {**rule, "last": without(last, "about", "reason")}


def redact_veto(
    result: object, name: str, args: list[Any], grants: Grants, active: ActiveRules | None
) -> object:
    """Return the result of a request in `SHOWS_STORED_DATA`. If a rule's reason could quote what
    the caller may not read, replace it with the text that the rule has for all requests."""
    if not isinstance(result, Rejection) or result.code != VETOED:
        return result
    if first_missing(grants, SHOWS_STORED_DATA[name](args, grants)) is None:
        return result
    refuser = result.detail.partition(": ")[0]
    reasons = (
        rule.fixed_reason for rule in (active.rules if active else ()) if rule.name == refuser
    )
    return Rejection(VETOED, f"{refuser}: {next(reasons, '') or REDACTED}")


SHOWS_STORED_DATA: Final[dict[str, Callable[[list[Any], Grants], Needs]]] = {
    "etcd.txn": lambda args, grants: needs_for_stored_data(args),
    "lease.revoke": lambda args, grants: (
        Need("keys.read", *prefix_range(prefix)) for prefix in writable_prefixes(grants)
    ),
}
"""The requests that show veto rules keys or values which their caller did not send, each with the
needs for reading those."""

RULES: Final = AccessRules(
    needs={
        "override()": _override,
        "new rule": _new_rule,
        "stored rule": by_first_argument(_stored_rule),
    },
    targets={"stored rule": named_target("rule")},
    redactions={"rule": _rule},
    quotes={
        "hooks.veto.refused": Quote(
            "rule operation about reason",
            "about reason",
            lambda fields: needs_for_objection(fields["operation"], fields["about"]),
        ),
        "hooks.veto.overridden": Quote("request about reason", "about reason", lambda _: ALL_DATA),
    },
)
