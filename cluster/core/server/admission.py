"""Authenticate clients and authorize their requests.

The handshake reads a client's `Credentials`: a certificate, a token of the cluster, a JWT, or a
*ticket* (a short-lived secret for one subscription). `Admission.rights` looks them up in the
replicated state, and returns the client's name (its *principal*) and its grants. For each request,
`Admission.check` computes the required permissions (*needs*), and refuses it unless the grants
cover them all.

Until the first token is created, every client may do everything. After that, a client needs a token
or a certificate. A certificate without an entry of its own gets the cluster's default role for
certificates.

When a client's rights change, its connection is closed, and it reconnects with the new rights. So
no stream outlives the grant that allowed it.

A gateway can *share* a connection among tickets. A valid ticket opens it, but gives it no rights:
each subscription on it names its own ticket, and is checked against that (ticket_streams.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgpack

from cluster.core.access.permissions import needs_as_owner, needs_of, needs_of_handled
from cluster.core.access.redaction import restricted
from cluster.core.access.rules import feature_rules
from cluster.core.machine.access import revocations, secrets, tickets
from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.grants import ADMIN, Grant, Need, first_missing, union
from cluster.core.machine.access.quota_operations import is_reserved
from cluster.core.server.context import ReadContext
from cluster.core.server.node import ServedNode
from tremula.errors import Forbidden, Rejected, Unauthorized
from tremula.net.tls import Subject
from tremula.requests import REQUESTS

if TYPE_CHECKING:
    from cluster.core.access.identity_provider import IdentityProvider

ANONYMOUS: Final = "anonymous"
_TOKEN_PREFIX: Final = "token:"
_JWT_PREFIX: Final = "jwt:"
_NAME_MAX: Final = 64  # characters of a common name (RFC 5280)


class Rights(NamedTuple):
    """The identity and the grants of a client."""

    principal: str
    grants: Iterable[Grant] | None  # None: everything
    until_s: float = inf  # expiry, in Unix time
    is_handler: bool = False  # a handler of this node, which veto rules exempt by default
    ticket: tickets.TicketScope | None = None  # the only events that it may read, within its grants
    shares_tickets: bool = False  # it may only present tickets


class Credentials(NamedTuple):
    """The credentials that a client presents."""

    certificate: str | None  # the name in its certificate
    token: str | None = None
    # a proxy, such as the gateway, which sends the requests of its own clients
    for_others: bool = False
    # Set by `Admission.verify`: the subject, the roles and the expiry of a valid JWT.
    jwt: tuple[str, tuple[str, ...], int] | None = None
    secret: secrets.TokenCredentials | None = None  # in place of `token`, for a ticket's requester
    key_id: str = ""  # of its certificate
    # Set if a node's gateway has verified the certificate above: the key id of that node's own.
    proxy_key_id: str = ""
    shares_tickets: bool = False  # set by the handshake, in place of the ticket that it has checked

    @classmethod
    def of(cls, subject: Subject | None, details: dict[str, Any]) -> Credentials:
        """Read the credentials from the fields of a client's greeting."""
        token = details.get("token")
        token = token if isinstance(token, str) else None
        match details.get("caller_certificate"):
            case None:
                pass
            case [str(name), str(key_id)] if subject and subject.is_node and len(name) <= _NAME_MAX:
                return cls(name, token, True, key_id=key_id, proxy_key_id=subject.key_id)
            case _:
                raise Unauthorized("only a node may pass on the certificate of its caller")
        own_name, key_id = (subject.name, subject.key_id) if subject else (None, "")
        return cls(own_name, token, bool(details.get("for_others")), key_id=key_id)

    @property
    def has_proxy_certificate(self) -> bool:
        """Whether the certificate is that of a proxy, and so says nothing about the caller."""
        return self.for_others and not self.proxy_key_id

    def pack(self) -> bytes:
        """Encode what a ticket stores about its requester, which excludes the token itself."""
        secret = secrets.parse_token(self.token or "")
        return bytes(
            msgpack.packb([self.certificate, self.for_others, self.jwt, secret, self.key_id])
        )

    @classmethod
    def unpack(cls, packed: bytes) -> Credentials:
        """Decode the result of `pack`."""
        certificate, for_others, jwt, secret, *key_id = msgpack.unpackb(packed, use_list=False)
        secret = secret and secrets.TokenCredentials(*secret)
        return cls(certificate, None, for_others, jwt, secret, *key_id)


class AdmittedClient(Protocol):
    """A connected client."""

    credentials: Credentials
    rights: Rights | None  # None until the handshake is complete


def whoami(client: AdmittedClient) -> dict[str, Any]:
    """`whoami`: return the client's principal and all its grants, with roles expanded."""
    rights = client.rights
    assert rights is not None, "it has greeted"
    held = (Grant(ADMIN),) if rights.grants is None else rights.grants
    grants = dict.fromkeys(str(each) for grant in held for each in grant.all)
    return {"principal": rights.principal, "grants": [*grants]}


def certificate_role(context: ReadContext) -> dict[str, Any]:
    """`certificate_role.show`: return the role of certificates without an entry of their own."""
    return access_state.describe_certificate_role(context.machine.connection)


def revoked_certificates(context: ReadContext, after: str | None = None) -> list[dict[str, Any]]:
    """`certificate.revoked`: return a page of the revoked certificates."""
    return revocations.page(context.machine.connection, after or "")


class Admission:
    """Maps credentials to rights, and checks requests against them."""

    def __init__(
        self, node: ServedNode, *, certificate_required: bool, provider: IdentityProvider | None
    ) -> None:
        self._node = node
        self._certificate_required = certificate_required
        self._provider = provider
        self._local_tokens: dict[secrets.TokenCredentials, tuple[str | None, bool]] = {}
        self._snapshot: access_state.AccessSnapshot | None = None
        self._reviewed: object = None  # the machine's fingerprints when connections were reviewed

    def trust(self, token: str, principal: str | None = None, of_hooks: bool = False) -> None:
        """Give all rights to the holder of a token that only this node knows.

        Without `principal`, the holder keeps the name that it would have without the token.
        """
        presented = secrets.parse_token(token)
        assert presented is not None, "of secrets.make"
        self._local_tokens[presented] = principal, of_hooks

    async def verify(self, credentials: Credentials) -> Credentials:
        """Return the credentials with the claims of their JWT, if they have a valid one.

        This may wait for the provider's keys, so it is done once for a connection.
        """
        token = credentials.token
        if self._provider is None or token is None or token.startswith(secrets.PREFIXES):
            return credentials
        jwt = await self._provider.authenticate(token, self._current_state().roles)
        return credentials._replace(jwt=jwt)

    def is_revoked(self, credentials: Credentials) -> bool:
        """Return whether the client's certificate is revoked, which no token makes up for."""
        connection = self._node.machine.connection
        key_ids = credentials.key_id, credentials.proxy_key_id
        return any(revocations.is_revoked(connection, each) for each in key_ids if each)

    def rights(self, credentials: Credentials) -> Rights | None:
        """Return the rights for these credentials, or None if they are not accepted."""
        if self.is_revoked(credentials):
            return None
        if credentials.shares_tickets:
            return Rights(ANONYMOUS, (), shares_tickets=True)
        snapshot, name = self._current_state(), credentials.certificate
        if credentials.jwt is not None:
            subject, roles, until_s = credentials.jwt
            grants = union(map(snapshot.roles.get, roles))
            return Rights(f"{_JWT_PREFIX}{subject}", grants, until_s)
        presented, token = credentials.secret, credentials.token
        if token is not None and (presented := secrets.parse_token(token)) is None:
            return self._rights_of_ticket(token)
        if presented is not None:
            if presented in self._local_tokens:
                principal, is_handler = self._local_tokens[presented]
                return Rights(principal or name or ANONYMOUS, None, is_handler=is_handler)
            holder = snapshot.tokens.get(presented.id)
            if holder is None or not holder.accepts(presented.hash, self._node.machine.steady_ms):
                return None
            return Rights(f"{_TOKEN_PREFIX}{holder.row.name}", holder.grants)
        if name is None or (credentials.has_proxy_certificate and snapshot.is_on):
            is_open = not (snapshot.is_on or self._certificate_required)
            return Rights(ANONYMOUS, None) if is_open else None
        holder = snapshot.certificates.get(name)
        if holder is None:
            role = snapshot.certificate_role
            if role == access_state.NO_ROLE:
                return None
            return Rights(_principal(name), None if role == ADMIN else snapshot.roles[role])
        is_valid = holder.is_valid(self._node.machine.steady_ms)
        return Rights(_principal(name), holder.grants if is_valid else ())

    def _rights_of_ticket(self, text: str) -> Rights | None:
        """Return the current rights of a ticket's requester, narrowed to its stream."""
        ticket = tickets.find(self._node.machine.connection, text)
        if ticket is None or ticket.expires_ms <= self._node.wall_ms():
            return None
        rights = self.rights(Credentials.unpack(ticket.requester))
        if rights is None:
            return None
        grants = (Grant(ADMIN),) if rights.grants is None else rights.grants  # None skips checks
        until_s = ticket.expires_ms / 1000
        return Rights(rights.principal, grants, until_s, ticket=ticket.scope)

    def refusal(self, credentials: Credentials) -> Unauthorized:
        """Return the error for rejected credentials.

        It does not reveal what is wrong with a token.
        """
        # A gateway's health check is not audited.
        if credentials.token is not None or not credentials.has_proxy_certificate:
            self._node.report_refusal(credentials.certificate or ANONYMOUS, None)
        if self.is_revoked(credentials):
            return Unauthorized(f'the certificate "{credentials.certificate}" is revoked')
        if credentials.token is not None:
            return Unauthorized("the token is unknown, expired or revoked")
        if credentials.certificate is not None and not credentials.has_proxy_certificate:
            return Unauthorized(
                f'the certificate "{credentials.certificate}" has no rights of its own: add a token'
            )
        if credentials.has_proxy_certificate:  # its caller cannot present a certificate
            return Unauthorized("a token is required; send Authorization: Bearer TOKEN")
        if self._certificate_required:
            return Unauthorized("a client certificate or a token is required")
        return Unauthorized("a token is required")

    def allows(self, rights: Rights, name: str, args: list[Any]) -> bool:
        """Check a request without refusing or auditing it."""
        return self._missing(rights, name, args, is_current=False) is None

    def check(self, rights: Rights, name: str, args: list[Any]) -> None:
        """Refuse and audit a request that needs a grant that the client lacks."""
        if (need := self._missing(rights, name, args, is_current=True)) is not None:
            self._node.report_refusal(rights.principal, str(need))
            is_ticket = rights.ticket is not None or rights.shares_tickets
            raise Forbidden("the stream ticket" if is_ticket else rights.principal, str(need))

    def _missing(
        self, rights: Rights, name: str, args: list[Any], *, is_current: bool
    ) -> Need | None:
        """Return the first need of a request that the rights do not cover, or None."""
        row = REQUESTS.get(name)
        if row is None or rights.grants is None:
            return None  # an unknown request is refused when it is started
        if rights.shares_tickets:
            return tickets.missing_when_shared(row, args)
        if rights.ticket and (need := tickets.missing(rights.ticket, row, args)):
            return need
        connection, grants = self._node.machine.connection, rights.grants
        needs = needs_of(row, args, connection)
        for need in needs:
            if need.resource:  # it names an object, such as a lease, whose state decides the needs
                resolve = feature_rules().resolvers[need.action]
                resolved = resolve(needs, rights.principal, grants, connection, is_current)
                missing = first_missing(grants, resolved)
                break
        else:
            missing = first_missing(grants, needs)
            if missing and (own := needs_as_owner(row, args, grants, connection)) is not None:
                missing = first_missing(grants, own)
        if missing is None and row.handles and restricted(grants) is not None:
            missing = first_missing(grants, needs_of_handled(row, args, connection))
            if missing and is_current and row.handles == "run":
                # Its worker has lost the grant. `Forbidden` would end the run, which another
                # worker can continue.
                self._node.report_refusal(rights.principal, str(missing))
                raise Rejected("fenced", "the worker may not read the event that started this run")
        return missing

    def clients_with_changed_rights[C: AdmittedClient](self, connections: Iterable[C]) -> list[C]:
        """Return the authenticated clients whose rights have changed since the last call."""
        # The machine replaces its `fingerprints` object whenever access rights may have changed.
        reviewed, self._reviewed = self._reviewed, self._node.machine.fingerprints
        if reviewed is self._reviewed:
            return []
        greeted = (each for each in connections if each.rights is not None)
        return [each for each in greeted if each.rights != self.rights(each.credentials)]

    def _current_state(self) -> access_state.AccessSnapshot:
        connection = self._node.machine.connection
        snapshot, changes = self._snapshot, access_state.changes(connection)
        if snapshot is None or snapshot.connection is not connection or snapshot.changes != changes:
            snapshot = self._snapshot = access_state.load_snapshot(connection)
        return snapshot


def _principal(certificate: str) -> str:
    """Return the principal of a certificate, which must never look like that of a token or of
    the cluster itself."""
    return f"certificate:{certificate}" if is_reserved(certificate) else certificate
