"""Requests for tokens and roles.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    ACTION,
    BOUNDED,
    CALLER_INFO,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    QUERY,
    READ,
    SEARCH,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import access as t
    from tremula.requests.types.base import (
        AfterName,
        Changed,
        Count,
        Done,
        IsNew,
        Level,
        Limit,
        Pattern,
        Revision,
        Search,
        Time,
    )


@Request("whoami", CALLER_INFO, "cluster.core.server.admission:whoami", "")
def whoami() -> t.Identity:
    """Return the caller's name and grants."""


@Request("token.create", ACTION, "cluster.core.node.access_requests:create", "admin", BOUNDED)
def token_create(
    name: str,
    grants: t.Grants | None = None,
    roles: list[str] | None = None,
    lifetime_ms: t.Lifetime | None = None,
    is_certificate: bool | None = None,
    quota_bytes: t.Quota | None = None,
) -> t.CreatedToken:
    """Create a token, valid for 90 days by default, or give grants to a certificate name. If the
    response is lost, rotate the token to get a secret."""


@Request("token.change", ACTION, "cluster.core.node.access_requests:change", "admin", BOUNDED)
def token_change(
    name: str,
    grants: t.Grants | None = None,
    roles: list[str] | None = None,
    lifetime_ms: t.Lifetime | None = None,
    quota_bytes: t.Quota | None = None,
) -> Done:
    """Change a token. Null leaves a value unchanged."""


@Request("token.rotate", ACTION, "cluster.core.node.access_requests:rotate", "admin", BOUNDED)
def token_rotate(
    name: str, overlap_ms: Count | None = None, lifetime_ms: t.Lifetime | None = None
) -> t.RotatedToken:
    """Replace a token's secret. The old one stays valid for `overlap_ms`, by default one day.
    Without `lifetime_ms`, it gets the same lifetime again."""


@Request(
    "token.revoke",
    MUTATION,
    "cluster.core.machine.access.state:revoke",
    "admin",
    BOUNDED,
    since=8,
    changes_access=True,
)
def token_revoke(name: str) -> Changed:
    """Revoke a token."""


@Request(
    "token.list",
    SEARCH,
    "cluster.core.server.listings:tokens",
    "admin",
    paged_by="name",
    ends_pages_early=True,
)
def token_list(
    after: AfterName | None = None,
    level: Level | None = None,
    limit: Limit | None = None,
    search: Search | None = None,
) -> list[t.Token]:
    """List the tokens. `search` also matches their grants and roles."""


@Request("token.show", READ, "cluster.core.server.listings:token", "admin")
def token_show(name: str) -> t.Token:
    """Describe a token."""


@Request(
    "ticket.create",
    ACTION,
    "cluster.core.node.access_requests:create_ticket",
    "subscribe()",
    GROWS,
    gets_authorizer=True,
)
def ticket_create(
    pattern: Pattern,
    lifetime_ms: t.TicketLifetime | None = None,
    key: t.TicketKey | None = None,
    key_prefix: t.TicketKeyPrefix | None = None,
) -> t.Ticket:
    """Create a short-lived ticket with which a browser can stream the events of a pattern. As a
    token, it allows only `ping`, `subscribe` and `events.kept`, until it expires."""


@Request(
    "ticket.check",
    PAGE,
    "cluster.core.server.ticket_streams:check",
    "",
    gets_caller=True,
    by_ticket=True,
)
def ticket_check(ticket: str) -> None:
    """Fail with `unauthorized` unless a ticket is valid."""


@Request("role.set", ACTION, "cluster.core.node.access_requests:set_role", "admin", BOUNDED)
def role_set(name: str, grants: t.Grants) -> IsNew:
    """Create or replace a role."""


@Request("role.list", PAGE, "cluster.core.server.listings:roles", "admin")
def role_list() -> list[t.Role]:
    """List the roles."""


@Request(
    "role.remove",
    MUTATION,
    "cluster.core.machine.access.state:remove_role",
    "admin",
    BOUNDED,
    since=8,
    changes_access=True,
)
def role_remove(name: str) -> Done:
    """Delete a role."""


@Request(
    "certificate_role.set",
    MUTATION,
    "cluster.core.machine.access.state:set_certificate_role",
    "admin",
    BOUNDED,
    since=10,
    changes_access=True,
)
def certificate_role_set(role: str) -> Changed:
    """Set the role of certificates that have no entry of their own. With `none` they need a
    token."""


@Request("certificate_role.show", READ, "cluster.core.server.admission:certificate_role", "admin")
def certificate_role_show() -> t.CertificateRole:
    """Return the role of certificates that have no entry of their own."""


@Request(
    "certificate.revoke",
    MUTATION,
    "cluster.core.machine.access.revocations:revoke",
    "admin",
    BOUNDED,
    since=10,
    changes_access=True,
)
def certificate_revoke(name: str, key_id: t.KeyId) -> Changed:
    """Revoke all certificates with this key, permanently. `name` is for the list and the audit."""


@Request("certificate.revoked", PAGE, "cluster.core.server.admission:revoked_certificates", "admin")
def certificate_revoked(after: t.AfterKeyId | None = None) -> list[t.Revocation]:
    """List the revoked certificates."""


@Request(
    "certificate.status",
    QUERY,
    "cluster.core.node.certificate_status:status",
    "admin",
    is_local=True,
)
def certificate_status() -> t.CertificateStatus:
    """Describe the certificates that this node and its clients use."""


@Request(
    "access.create",
    INTERNAL,
    "cluster.core.machine.access.quota_operations:create",
    "",
    BOUNDED,
    since=8,
    changes_access=True,
    audit="token.create",
)
def access_create(
    name: str,
    id: str | None,
    hash: bytes | None,
    grants: t.Grants,
    roles: list[str],
    lifetime_ms: t.Lifetime,
    quota_bytes: t.Quota | None = None,
) -> bool:
    """Store a token, or without id and hash a certificate name. Return whether it is the first."""


@Request(
    "access.change",
    INTERNAL,
    "cluster.core.machine.access.quota_operations:change",
    "",
    BOUNDED,
    since=8,
    changes_access=True,
    audit="token.change",
)
def access_change(
    name: str,
    grants: t.Grants | None = None,
    roles: list[str] | None = None,
    lifetime_ms: t.Lifetime | None = None,
    quota_bytes: t.Quota | None = None,
) -> Done:
    """Store the changes of a token."""


@Request(
    "access.rotate",
    INTERNAL,
    "cluster.core.machine.access.state:rotate",
    "",
    BOUNDED,
    since=8,
    changes_access=True,
    audit="token.rotate",
)
def access_rotate(
    name: str, id: str, hash: bytes, overlap_ms: Count, lifetime_ms: t.Lifetime | None = None
) -> Done:
    """Store the hash of a token's new secret."""


@Request(
    "access.role",
    INTERNAL,
    "cluster.core.machine.access.state:set_role",
    "",
    BOUNDED,
    since=8,
    changes_access=True,
    audit="role.set",
)
def access_role(name: str, grants: t.Grants) -> IsNew:
    """Store a role."""


@Request(
    "access.ticket",
    INTERNAL,
    "cluster.core.machine.access.tickets:store",
    "",
    GROWS,
    since=10,
    arguments_since=(16, 16),
)
def access_ticket(
    hash: bytes,
    requester: bytes,
    pattern: Pattern,
    expires_ms: Time,
    key: t.TicketKey | None = None,
    key_prefix: t.TicketKeyPrefix | None = None,
) -> Revision:
    """Store the hash of a stream ticket, and return the current revision."""


@Request(
    "access.expire",
    INTERNAL,
    "cluster.core.machine.access.state:expire",
    "",
    BOUNDED,
    since=8,
    changes_access=True,
)
def access_expire(steady_ms: Count) -> int:
    """Expire tokens and old secrets, and return their number."""
