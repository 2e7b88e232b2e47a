"""Requests for sessions, nodes and membership.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs, and whether nearly full disks refuse it
(GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import (
    ACTION,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    NODE_INFO,
    QUERY,
    READ,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import nodes as t
    from tremula.requests.types.base import Count, Revision, Time


@Request(
    "session.open",
    MUTATION,
    "cluster.core.machine.session_operations:open_session",
    "",
    BOUNDED,
    is_urgent=True,
)
def session_open() -> int:
    """Open a session, in which retried mutations apply once. Return its client id."""


@Request(
    "session.close", MUTATION, "cluster.core.machine.session_operations:close_session", "", BOUNDED
)
def session_close(client_id: Count) -> bool:
    """Close a session. Return whether it existed."""


@Request(
    "session.expire",
    INTERNAL,
    "cluster.core.machine.session_operations:expire_sessions",
    "",
    BOUNDED,
)
def session_expire(elapsed_ms: Count) -> int:
    """Remove expired sessions, and return their number."""


@Request(
    "idempotency.attach", MUTATION, "cluster.core.machine.idempotency:attach", "", GROWS, since=11
)
def idempotency_attach(value: Any) -> list[Any]:
    """Inside `idempotent`, store a value with the result of an earlier request with that key.
    Return `[]`, or `[value]` if one is attached already."""


@Request(
    "idempotency.expire", INTERNAL, "cluster.core.machine.idempotency:expire", "", BOUNDED, since=11
)
def idempotency_expire(steady_ms: Count) -> int:
    """Remove expired idempotency keys, and return their number."""


@Request("ping", NODE_INFO, "cluster.core.server.keys:ping", "", by_ticket=True)
def ping() -> None:
    """Check that the node responds, even without a leader."""


@Request("status", NODE_INFO, "cluster.core.server.keys:status", "observe")
def status() -> t.Status:
    """Return the status of this node."""


@Request("members", READ, "cluster.core.server.keys:members", "observe")
def members() -> list[t.Member]:
    """List the members of the cluster."""


@Request(
    "member.add", ACTION, "cluster.core.server.membership:add", "admin", BOUNDED, vetoed="member"
)
def member_add(name: str, address: str, override: str | None = None) -> Revision:
    """Add a learner at a peer address. `override` is a reason to bypass veto rules."""


@Request("member.promote", ACTION, "cluster.core.server.membership:promote", "admin", BOUNDED)
def member_promote(name: str) -> Revision:
    """Promote a learner to a voter."""


@Request("member.remove", ACTION, "cluster.core.server.membership:remove", "admin", BOUNDED)
def member_remove(name: str, members: list[str] | None = None) -> Revision:
    """Remove a member. With `members`, do so only if the cluster still has exactly these
    members."""


@Request("member.health", QUERY, "cluster.core.server.membership:health", "observe")
def member_health(stopping: list[str] | None = None) -> t.MemberHealth:
    """Return the leader's view of the members, and whether the quorum survives if those in
    `stopping` are stopped now, or by default any one voter. Only members that respond after the
    request arrived count."""


@Request(
    "upgrade.confirm", ACTION, "cluster.core.server.membership:confirm_upgrade", "admin", BOUNDED
)
def upgrade_confirm() -> int:
    """Enable the newest entry version, even if nodes hold it back, and return it."""


@Request("leader.transfer", ACTION, "cluster.core.server.membership:transfer", "admin", BOUNDED)
def leader_transfer(name: str | None = None) -> None:
    """Transfer the leadership to a member, by default the most suitable one."""


@Request(
    "doctor.node",
    QUERY,
    "cluster.core.node.doctor:findings",
    "observe",
    is_local=True,
    redact="[finding]",
)
def doctor_node() -> list[t.Finding]:
    """Run the health checks of this node."""


@Request(
    "doctor.scan",
    ACTION,
    "cluster.core.node.doctor:scan",
    "admin",
    BOUNDED,
    is_local=True,
    only_reads=True,
)
def doctor_scan() -> t.ScanResult:
    """Compare this node's rows with its peers', and verify its checksums and indexes."""


@Request(
    "cluster.initialize", INTERNAL, "cluster.core.machine.initial_settings:initialize", "", BOUNDED,
    since=10, arguments_since=(11,), changes_access=True,
)  # fmt: skip
def cluster_initialize(
    admins: list[str],
    certificate_role: str,
    max_age_ms: Count,
    max_bytes: Count,
    token_hash: str | None = None,
) -> bool:
    """Adopt the `[initial]` section of a configuration file if the cluster is new."""


@Request("backup.resume", MUTATION, "hooks.replicated.rehearsal:resume", "admin", BOUNDED, since=10)
def backup_resume() -> bool:
    """Resume a cluster that was restored paused. Return whether it was paused."""


@Request(
    "support.report",
    ACTION,
    "cluster.features.support.report:report",
    "admin",
    BOUNDED,
    is_local=True,
    only_reads=True,
)
def support_report() -> t.SupportReport:
    """Return the configuration, findings and metrics of this node, without secrets."""


@Request("clock.correct", INTERNAL, "pubsub.wall_clock:correct", "", BOUNDED, since=4)
def clock_correct(offset_ms: int) -> Time:
    """Correct the cluster's wall clock, and return its previous time."""


@Request("system.report", INTERNAL, "hooks.replicated.reports:report", "", BOUNDED)
def system_report(code: int, node: str, start: int, number: int, data: list[Any]) -> int:
    """Append a node's system event. Return its revision, or 0 for a duplicate."""


@Request("health.report", INTERNAL, "hooks.replicated.reports:health", "", BOUNDED)
def health_report(node: str, state: str, reason: str | None = None) -> int:
    """Record a node's health. Return the revision, or 0 if nothing changed."""
