"""Who a client is, and whether a request of it is let in.

Until somebody makes the first token, everybody may do everything. From then on a client needs a
token or a certificate; a certificate without a row of its own has the cluster's default role for
certificates.

A change of rights closes the connections that it concerns: their clients come back by themselves,
and are let in as what they are now. So no stream outlives what allowed it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

from cluster.access import secrets
from cluster.access import state as access_state
from cluster.access.grants import ADMIN, Grant, Need, missing
from cluster.access.permissions import needs_of
from cluster.errors import Forbidden, Unauthorized
from cluster.requests import REQUESTS
from cluster.server.context import ReadContext
from cluster.server.node import ServedNode

if TYPE_CHECKING:
    from cluster.access.jwt_tokens import Provider

ANONYMOUS: Final = "anonymous"
_OURS: Final = "token:"
_FOREIGN: Final = "jwt:"


class Rights(NamedTuple):
    """Who somebody is, and what he may do."""

    principal: str
    grants: tuple[Grant, ...] | None  # None: everything
    until_s: float = inf  # since 1970
    is_of_hooks: bool = False  # a handler of this node: what it does is never under veto


class Credentials(NamedTuple):
    """What a client shows of itself."""

    certificate: str | None  # the name in it
    token: str | None = None
    for_others: bool = False  # it asks in the name of whoever asks it

    @classmethod
    def of(cls, certificate: str | None, facts: dict[str, Any]) -> Credentials:
        """From the greeting of a client."""
        token = facts.get("token")
        is_text = isinstance(token, str)
        return cls(certificate, token if is_text else None, bool(facts.get("for_others")))


class Client(Protocol):
    """A connected client."""

    shown: Credentials
    rights: Rights | None  # None until the handshake is complete


C = TypeVar("C", bound=Client)


def whoami(client: Client) -> dict[str, Any]:
    """`whoami`: who a client is for this node, and all that it may do, its roles taken apart."""
    rights = client.rights
    assert rights is not None, "it has greeted"
    held = (Grant(ADMIN),) if rights.grants is None else rights.grants
    grants = dict.fromkeys(str(each) for grant in held for each in grant.all)
    return {"principal": rights.principal, "grants": [*grants]}


def certificate_role(context: ReadContext) -> dict[str, Any]:
    """`certificate_role.show`: return the role of certificates without an entry of their own."""
    return access_state.describe_certificate_role(context.machine.connection)


class Admission:
    """Lets clients in, and their requests."""

    def __init__(
        self, node: ServedNode, *, certificate_required: bool, provider: Provider | None
    ) -> None:
        self._node = node
        self._certificate_required = certificate_required
        self._provider = provider
        self._own: dict[secrets.Presented, tuple[str | None, bool]] = {}
        self._standing: access_state.Standing | None = None
        self._reviewed: object = None  # the machine's fingerprints when connections were reviewed

    def trust(self, token: str, principal: str | None = None, of_hooks: bool = False) -> None:
        """Let in with all rights who shows this token, which no other node knows. Without a
        principal he is whoever he would be without it."""
        presented = secrets.take_apart(token)
        assert presented is not None, "of secrets.make"
        self._own[presented] = principal, of_hooks

    def rights(self, shown: Credentials) -> Rights | None:
        """What a client may do that shows this; None: it is not let in."""
        standing, name = self._now(), shown.certificate
        if shown.token is not None:
            presented = secrets.take_apart(shown.token)
            if presented is None:
                return self._of_visitor(shown.token, standing)
            if presented in self._own:
                principal, is_of_hooks = self._own[presented]
                return Rights(principal or name or ANONYMOUS, None, is_of_hooks=is_of_hooks)
            holder = standing.tokens.get(presented.id)
            if holder is None or not holder.accepts(presented.hash, self._node.machine.steady_ms):
                return None
            return Rights(f"{_OURS}{holder.row.name}", holder.grants)
        if name is None or (shown.for_others and standing.is_on):
            is_open = not (standing.is_on or self._certificate_required)
            return Rights(ANONYMOUS, None) if is_open else None
        holder = standing.certificates.get(name)
        if holder is None:
            role = standing.certificate_role
            if role == access_state.NO_ROLE:
                return None
            return Rights(_principal(name), None if role == ADMIN else standing.roles[role])
        is_valid = holder.is_valid(self._node.machine.steady_ms)
        return Rights(_principal(name), holder.grants if is_valid else ())

    def _of_visitor(self, token: str, standing: access_state.Standing) -> Rights | None:
        visitor = None if self._provider is None else self._provider.check(token)
        if visitor is None:
            return None
        grants = (grant for role in visitor.roles for grant in standing.roles.get(role, ()))
        return Rights(f"{_FOREIGN}{visitor.name}", tuple(dict.fromkeys(grants)), visitor.until_s)

    def refusal(self, shown: Credentials) -> Unauthorized:
        """What somebody is told who is not let in; of a token not what is wrong with it."""
        if (
            shown.token is not None or not shown.for_others
        ):  # a gateway asks whether a node is there
            self._node.tell_refused(shown.certificate or ANONYMOUS, None)
        if shown.token is not None:
            return Unauthorized("the token is unknown, has ended or was revoked")
        if shown.certificate is not None and not shown.for_others:
            return Unauthorized(
                f'the certificate "{shown.certificate}" has no rights of its own: add a token'
            )
        if self._certificate_required:
            return Unauthorized("a certificate is needed, or a token")
        return Unauthorized("a token is needed")

    def allows(self, rights: Rights, name: str, args: list[Any]) -> bool:
        """Check a request without refusing or auditing it."""
        return self._missing(rights, name, args) is None

    def check(self, rights: Rights, name: str, args: list[Any]) -> None:
        """Refuse a request that needs more than what is granted; raises Forbidden."""
        if (need := self._missing(rights, name, args)) is not None:
            self._node.tell_refused(rights.principal, str(need))
            raise Forbidden(rights.principal, str(need))

    def _missing(self, rights: Rights, name: str, args: list[Any]) -> Need | None:
        row = REQUESTS.get(name)
        if row is None or rights.grants is None:
            return None  # an unknown request is refused when it is started
        return missing(rights.grants, needs_of(row, args, self._node.machine.connection))

    def changed(self, connections: Iterable[C]) -> list[C]:
        """Entries were applied: those whose rights they changed. Who has not greeted has none."""
        reviewed, self._reviewed = self._reviewed, self._node.machine.fingerprints
        if reviewed is self._reviewed:
            return []
        greeted = (each for each in connections if each.rights is not None)
        return [each for each in greeted if each.rights != self.rights(each.shown)]

    def _now(self) -> access_state.Standing:
        connection = self._node.machine.connection
        if self._standing is None or self._standing.changes != access_state.changes(connection):
            self._standing = access_state.standing(connection)
        return self._standing


def _principal(certificate: str) -> str:
    """How the holder of a certificate is called; never like that of a token."""
    return (
        f"certificate:{certificate}" if certificate.startswith((_OURS, _FOREIGN)) else certificate
    )
