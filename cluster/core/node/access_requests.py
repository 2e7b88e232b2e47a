"""The node's part of token, ticket and role requests: generating secrets and validating grants.

The log stores only the hash of a secret. The caller receives the token once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cluster.core.access import token_listing
from cluster.core.machine.access import quota_table, secrets
from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.grants import parse
from cluster.core.machine.access.secrets import TICKET_MS_DEFAULT, TICKET_MS_MAX
from cluster.core.machine.access.tickets import keys_problem
from cluster.core.server.reads import catch_up
from pubsub.wall_clock import correction_at
from tremula.errors import Malformed, Rejected
from tremula.events.topics import validate_pattern
from tremula.values.rejection import Rejection

if TYPE_CHECKING:
    from cluster.core.node.node import Node
    from cluster.core.server.admission import Rights
    from cluster.core.server.authorizer import Authorizer

LIFETIME_MS: Final = 90 * 86_400_000
"""The default lifetime of a token, so that forgotten tokens expire."""
OVERLAP_MS: Final = 86_400_000
"""The default time for which the previous secret stays valid after a rotation."""


async def create(
    node: Node,
    principal: str,
    name: str,
    grants: list[str] | None,
    roles: list[str] | None,
    lifetime_ms: int | None,
    is_certificate: bool | None,
    quota_bytes: int | None,
) -> dict[str, Any]:
    """Serve `token.create`. Return the `token.show` map, plus `token` and `is_first`."""
    grants, roles = _validate_grants(grants or []), roles or []
    if not grants and not roles:
        raise Malformed("a token without a grant and without a role may do nothing")
    text, credentials = (None, (None, None)) if is_certificate else _generate_token(node)
    if lifetime_ms is None:
        lifetime_ms = 0 if is_certificate else LIFETIME_MS
    arguments = [name, *credentials, grants, roles, lifetime_ms, *_optional(quota_bytes or None)]
    is_first = await node.client.submit_as(principal, "access.create", arguments)
    return {**_describe(node, name), "token": text, "is_first": is_first}


async def change(
    node: Node,
    principal: str,
    name: str,
    grants: list[str] | None,
    roles: list[str] | None,
    lifetime_ms: int | None,
    quota_bytes: int | None,
) -> object:
    """Serve `token.change`. Nil arguments keep their current values."""
    arguments = [name, None if grants is None else _validate_grants(grants), roles, lifetime_ms]
    return await node.client.submit_as(
        principal, "access.change", arguments + _optional(quota_bytes)
    )


async def rotate(
    node: Node, principal: str, name: str, overlap_ms: int | None, lifetime_ms: int | None
) -> dict[str, Any]:
    """Serve `token.rotate`. Return the `token.show` map, plus the new `token`."""
    await catch_up(node)  # another node may just have created it
    existing = access_state.find(node.machine.connection, name)
    if existing is None:
        raise Rejected.of(access_state.unknown_token(node.machine.connection, name))
    text, (_, secret_hash) = _generate_token(node, existing.identity)
    overlap_ms = OVERLAP_MS if overlap_ms is None else overlap_ms
    arguments = [name, existing.identity, secret_hash, overlap_ms, lifetime_ms]
    await node.client.submit_as(principal, "access.rotate", arguments)
    return {**_describe(node, name), "token": text}


async def set_role(node: Node, principal: str, name: str, grants: list[str]) -> object:
    """Serve `role.set`, and return whether the role is new."""
    return await node.client.submit_as(principal, "access.role", [name, _validate_grants(grants)])


async def create_ticket(
    node: Node,
    caller: Authorizer,
    pattern: str,
    lifetime_ms: int | None,
    key: str | None,
    key_prefix: str | None,
) -> dict[str, Any]:
    """Serve `ticket.create`."""
    lifetime_ms = TICKET_MS_DEFAULT if lifetime_ms is None else lifetime_ms
    if not 0 < lifetime_ms <= TICKET_MS_MAX:
        raise Malformed(f"lifetime_ms must be from 1 to {TICKET_MS_MAX}")
    if problem := validate_pattern(pattern) or keys_problem(key, key_prefix):
        raise Malformed(problem)
    keys = [] if key is None and key_prefix is None else [key, key_prefix]
    text = secrets.generate_token(node.random.randbytes, prefix=secrets.TICKET_PREFIX)
    presented = secrets.parse_token(text, secrets.TICKET_PREFIX)
    assert presented is not None, "just made"
    expires_ms = int(min(node.wall_ms() + lifetime_ms, _expiry_ms(node, caller.admitted)))
    arguments = [presented.hash, caller.credentials.pack(), pattern, expires_ms, *keys]
    revision = await node.client.submit_as(caller.admitted.principal, "access.ticket", arguments)
    return {"ticket": text, "expires_ms": expires_ms, "revision": revision}


def _expiry_ms(node: Node, rights: Rights) -> float:
    """Return the wall-clock time at which a caller's JWT, token or certificate entry expires."""
    connection = node.machine.connection
    name = rights.principal.removeprefix("token:")
    row, is_token = access_state.find(connection, name), name != rights.principal
    if row is None or row.expires_ms is None or is_token != (row.identity is not None):
        return rights.until_s * 1000
    return row.expires_ms + correction_at(connection).offset_ms


def _describe(node: Node, name: str) -> dict[str, Any]:
    """Return the result of `token.show`, which the caller may not be allowed to request."""
    found = token_listing.show(node.machine.connection, name)
    if isinstance(found, Rejection):
        return {"name": name}
    return quota_table.with_quota(node.machine.connection, found, node.machine.wall_ms)


def _optional(quota_bytes: int | None) -> list[Any]:
    """Return the last argument of an operation, which is omitted if there is no quota."""
    return [] if quota_bytes is None else [quota_bytes]


def _validate_grants(grants: list[str]) -> list[str]:
    """Validate and deduplicate grants. Raises Malformed."""
    return [str(parse(grant)) for grant in dict.fromkeys(grants)]


def _generate_token(
    node: Node, token_id: str | None = None
) -> tuple[str, secrets.TokenCredentials]:
    text = secrets.generate_token(node.random.randbytes, token_id)
    credentials = secrets.parse_token(text)
    assert credentials is not None, "just made"
    return text, credentials
