"""Requests for veto rules.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import (
    ACTION,
    BOUNDED,
    BY_CONTENT,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import vetoes as t
    from tremula.requests.types.base import Changed, Done


@Request(
    "veto.set",
    ACTION,
    "cluster.features.vetoes.admin:set_rule",
    "vetoes.write",
    GROWS,
    also="new rule",
)
def veto_set(rule: t.VetoRuleDefinition) -> Changed:
    """Create or replace a veto rule."""


@Request(
    "veto.remove",
    MUTATION,
    "cluster.features.vetoes.operations:remove",
    "vetoes.write",
    BOUNDED,
    since=9,
)
def veto_remove(name: str) -> Done:
    """Delete a rule that `veto.set` created."""


@Request(
    "veto.enable",
    MUTATION,
    "cluster.features.vetoes.operations:enable",
    "vetoes.write",
    BOUNDED,
    since=9,
    also="stored rule",
)
def veto_enable(name: str) -> Changed:
    """Enable a veto rule."""


@Request(
    "veto.disable",
    MUTATION,
    "cluster.features.vetoes.operations:disable",
    "vetoes.write",
    BOUNDED,
    since=9,
)
def veto_disable(name: str) -> Changed:
    """Disable a veto rule."""


@Request(
    "veto.override",
    MUTATION,
    "cluster.features.vetoes.operations:override",
    "override()",
    BY_CONTENT,
    since=9,
    nests="request",
)
def veto_override(reason: str, name: str, args: list[Any]) -> Any:
    """Run another request without evaluating veto rules, and return its result. The reason is
    recorded in an event. It takes `put`, `delete`, `increment`, `batch`, `txn`, `publish`,
    `publish_batch`, `publish_later`, `emit`, `job.submit`, `lease.revoke`, `lock.acquire` and
    `lock.release`."""


@Request("veto.list", PAGE, "cluster.features.vetoes.admin:veto_rules", "observe", redact="[rule]")
def veto_list() -> list[t.VetoRule]:
    """List the veto rules."""


@Request(
    "veto.define",
    INTERNAL,
    "cluster.features.vetoes.operations:define",
    "",
    GROWS,
    since=9,
    audit="veto.set",
)
def veto_define(rule: t.StoredRule) -> Changed:
    """Store a veto rule."""


@Request(
    "veto.declare", INTERNAL, "cluster.features.vetoes.operations:declare", "", BOUNDED, since=9
)
def veto_declare(node: str, rules: list[t.StoredRule]) -> list[str]:
    """Record the rules of a node's configuration file. Return those for which another definition is
    active."""


@Request("veto.refuse", INTERNAL, "hooks.vetoes.state:refuse", "", GROWS, since=9)
def veto_refuse(rule: str, operation: t.VetoOperation, about: str | None, reason: str) -> None:
    """Reject a request through the log, so that a retry of an applied request still gets its
    result."""
