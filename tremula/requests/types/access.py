"""Types of the requests for tokens and roles."""

from typing import Annotated, Literal, TypedDict

from tremula.requests.types.base import Count, Doc, Time

Grants = Annotated[list[str], Doc("Grants such as `observe` or `keys.read:orders/`.")]
KeyId = Annotated[str, Doc("The SHA-256 of a certificate's public key, in lower-case hexadecimal.")]
AfterKeyId = Annotated[str, Doc("The last `key_id` of the previous page.")]
Lifetime = Annotated[Count, Doc("The time from now until it expires, or 0 for never.")]
Quota = Annotated[Count, Doc("The bytes that it may write per day, or 0 for no limit.")]
Secret = Annotated[str | None, Doc("The token, shown only once. Null for a certificate.")]
TicketLifetime = Annotated[Count, Doc("Ten minutes by default, and at most one hour.")]
TicketKey = Annotated[str, Doc("Allow only streams that select this key.")]
TicketKeyPrefix = Annotated[str, Doc("Allow only streams that select a key with this prefix.")]


class Identity(TypedDict):
    """The caller, and its grants including those of its roles."""

    principal: str
    grants: Grants


class Token(TypedDict):
    """A token, or a certificate with grants of its own. It never includes the secret."""

    name: str
    kind: Literal["token", "certificate"]
    state: Literal["valid", "expired", "revoked"]
    grants: Grants
    roles: list[str]
    creator: str | None
    created_ms: Time
    expires_ms: Time | None
    ended_ms: Annotated[int | None, Doc("When it expired or was revoked.")]
    old_secret_until_ms: Annotated[int | None, Doc("When the previous secret expires.")]
    quota_bytes: Annotated[int | None, Doc("The bytes that it may write per day, if limited.")]
    used_bytes: Annotated[int | None, Doc("How much of the quota is used today.")]
    quota_reset_ms: Annotated[int | None, Doc("When the next day of the quota begins.")]


class RotatedToken(Token):
    """A token with its new secret."""

    token: Secret


class CreatedToken(RotatedToken):
    """A new token with its secret."""

    is_first: Annotated[bool, Doc("Whether it is the first token, so that clients now need one.")]


class Ticket(TypedDict):
    """A stream ticket."""

    ticket: Annotated[str, Doc("The secret, for `?ticket=` of `GET /events/stream`.")]
    expires_ms: Time
    revision: Annotated[int, Doc("The current revision, after which a stream can start.")]


class Role(TypedDict):
    """A named list of grants."""

    name: str
    grants: Grants
    built_in: bool


class CertificateRole(TypedDict):
    """The role of certificates that have no entry of their own."""

    role: str
    is_admin: bool


class Revocation(TypedDict):
    """A revoked certificate."""

    key_id: KeyId
    name: str
    revoked_by: str | None
    revoked_ms: Time


class Certificate(TypedDict):
    """A certificate that a node has loaded."""

    name: str
    serial: Annotated[str, Doc("The serial number in hexadecimal.")]
    key_id: KeyId
    expires_ms: Time


class ClientCertificate(TypedDict):
    """The certificate of a connected client."""

    name: str
    key_id: KeyId
    issuer: Annotated[str, Doc("The key id of its CA.")]


class CertificateStatus(TypedDict):
    """The certificates in use at one node. Without TLS there are none."""

    node: str
    certificate: Certificate | None
    issuer: Annotated[str | None, Doc("The key id of the CA of the node's certificate.")]
    authorities: Annotated[list[Certificate], Doc("The CAs that the node trusts.")]
    problem: Annotated[str | None, Doc("Why the node has not loaded the files on its disk.")]
    clients: Annotated[list[ClientCertificate], Doc("At most 1,000 different ones.")]
