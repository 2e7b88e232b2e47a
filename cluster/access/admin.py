"""Requests about tokens and roles that a node has a part in: it draws the secrets, and says what is
wrong with a grant. The log gets the hash of a secret; whoever asked gets the token, once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cluster.access import secrets
from cluster.access import state as access_state
from cluster.access.grants import parse
from cluster.callback_result import answer_of
from cluster.errors import Malformed, Rejected, TremulaError
from pubsub.rejection import Rejection

if TYPE_CHECKING:
    from cluster.node.node import Node

LIFETIME_MS: Final = 90 * 86_400_000
"""Of a token for which nobody said one: what is forgotten ends by itself."""
OVERLAP_MS: Final = 86_400_000
"""So long the secret before is good after a rotation, unless somebody says otherwise."""


async def create(
    node: Node,
    principal: str,
    name: str,
    grants: list[str] | None,
    roles: list[str] | None,
    lifetime_ms: int | None,
    is_certificate: bool | None,
) -> dict[str, Any]:
    """`token.create [name, grants, roles, lifetime_ms, is_certificate]` -> the map of `token.show`
    with the token, and whether it is the first one."""
    grants, roles = _checked(grants or []), roles or []
    if not grants and not roles:
        raise Malformed("a token without a grant and without a role may do nothing")
    text, presented = (None, (None, None)) if is_certificate else _drawn(node)
    if lifetime_ms is None:
        lifetime_ms = 0 if is_certificate else LIFETIME_MS
    arguments = [name, *presented, grants, roles, lifetime_ms]
    is_first = await node.client.deed(principal, "access.create", arguments)
    return {**_facts(node, name), "token": text, "is_first": is_first}


async def change(
    node: Node,
    principal: str,
    name: str,
    grants: list[str] | None,
    roles: list[str] | None,
    lifetime_ms: int | None,
) -> object:
    """`token.change [name, grants, roles, lifetime_ms]` -> true; what is nil stays as it is."""
    arguments = [name, None if grants is None else _checked(grants), roles, lifetime_ms]
    return await node.client.deed(principal, "access.change", arguments)


async def rotate(
    node: Node, principal: str, name: str, overlap_ms: int | None, lifetime_ms: int | None
) -> dict[str, Any]:
    """`token.rotate [name, overlap_ms, lifetime_ms]` -> the same with the new secret."""
    refusal = await answer_of(node.read_index)  # it may just have been created at another node
    if isinstance(refusal, TremulaError):
        raise refusal
    known = access_state.find(node.machine.connection, name)
    if known is None:
        raise Rejected.of(access_state.unknown_token(node.machine.connection, name))
    text, (_, secret_hash) = _drawn(node, known.identity)
    overlap_ms = OVERLAP_MS if overlap_ms is None else overlap_ms
    arguments = [name, known.identity, secret_hash, overlap_ms, lifetime_ms]
    await node.client.deed(principal, "access.rotate", arguments)
    return {**_facts(node, name), "token": text}


async def set_role(node: Node, principal: str, name: str, grants: list[str]) -> object:
    """`role.set [name, grants]` -> whether it is new."""
    return await node.client.deed(principal, "access.role", [name, _checked(grants)])


def _facts(node: Node, name: str) -> dict[str, Any]:
    """What `token.show` would say: whoever asked may have no right to ask again."""
    found = access_state.show(node.machine.connection, name)
    return {"name": name} if isinstance(found, Rejection) else found


def _checked(grants: list[str]) -> list[str]:
    """The same, each once; raises Malformed for what is no grant."""
    return [str(parse(grant)) for grant in dict.fromkeys(grants)]


def _drawn(node: Node, identity: str | None = None) -> tuple[str, secrets.Presented]:
    text = secrets.make(node.random.randbytes, identity)
    presented = secrets.take_apart(text)
    assert presented is not None, "just made"
    return text, presented
