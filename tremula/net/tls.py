"""TLS contexts for a node's ports and for clients: TLS 1.3 with mutual authentication.

The cipher suites are OpenSSL's defaults for TLS 1.3 and are not configurable.
"""

import ssl
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NoReturn

from tremula.net.identity import CertificateError, HolderKind, key_id_of
from tremula.net.reloading import Reloader, ReloadingContext


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """The identity of a session's remote end, from its verified certificate."""

    name: str
    kind: str
    key_id: str = ""
    authority: str = ""  # the key id of the trusted CA that its chain leads to

    @property
    def is_node(self) -> bool:
        return self.kind == HolderKind.NODE


def server_context(
    ca: Path, certificate: Path, key: Path, *, for_probes: bool = False
) -> ssl.SSLContext:
    """Create a server context that requires a client certificate signed by `ca`.

    Health probes have no certificate; `for_probes` admits them as unauthenticated clients.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL if for_probes else ssl.CERT_REQUIRED
    context.num_tickets = 0  # no resumption, so every connection has its certificate verified
    return _load(context, ca, certificate, key)


def client_context(
    ca: Path, certificate: Path | None = None, key: Path | None = None
) -> ssl.SSLContext:
    """Create a client context that verifies the server's certificate against `ca` and the host.

    Nodes dial each other with the peer's node name as the host name, which is among the DNS names
    of every node certificate.

    A client that uses the context loads changed files when it next connects, unless you modify the
    context.
    """
    paths = [Path(each).absolute() if each else None for each in (certificate, key)]
    ca = Path(ca).absolute()

    def load(_: object) -> ssl.SSLContext:
        return _load(ReloadingContext(ssl.PROTOCOL_TLS_CLIENT), ca, *paths)

    files = Reloader([ca, *filter(None, paths)], load)
    assert isinstance(files.value, ReloadingContext)
    files.value.source = files.current
    return files.value


def subject_of(peer_certificate: dict[str, Any] | None) -> Subject | None:
    """Return the subject from `SSLObject.getpeercert()`, or None without a certificate."""
    if not peer_certificate:
        return None
    fields = {name: value for part in peer_certificate["subject"] for name, value in part}
    return Subject(name=fields.get("commonName", ""), kind=fields.get("organizationalUnitName", ""))


def identify(tls: ssl.SSLObject) -> Subject | None:
    """Return the subject of the other side of a completed handshake, with its key ids."""
    if (subject := subject_of(tls.getpeercert())) is None:
        return None
    chain = tls.get_verified_chain()  # from the peer's certificate to the CA's
    return replace(subject, key_id=key_id_of(chain[0]), authority=key_id_of(chain[-1]))


def unverified_hosts(tls: ssl.SSLObject) -> list[str] | None:
    """Return the host names and addresses in the peer's certificate, if it can be parsed."""
    try:
        # Only the private object returns decoded certificates. The client has no other parser.
        fields = tls._sslobj.get_unverified_chain()[0].get_info()  # type: ignore[attr-defined]
        return [
            str(ip_address(name)) if kind == "IP Address" else str(name)
            for kind, name in fields.get("subjectAltName", ())
        ]
    except AttributeError, TypeError, ValueError, ssl.SSLError:
        return None


def _load(
    context: ssl.SSLContext, ca: Path, certificate: Path | None, key: Path | None
) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return load_files(context, ca, certificate, key)


def load_files(
    context: ssl.SSLContext, ca: Path | None, certificate: Path | None, key: Path | None
) -> ssl.SSLContext:
    """Add the given files to a context. Raises CertificateError."""
    # Trust every certificate in the file as it is. Companies often use an intermediate CA without
    # its root, and a CA may predate the current rules for extensions.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if ca is not None:
        _readable(ca)
        try:
            context.load_verify_locations(cafile=ca)
        except ssl.SSLError as error:
            reason = error.reason or "one is incomplete"
            raise CertificateError(ca, f"holds no certificate in PEM ({reason})") from None
    if certificate is None:
        return context
    _readable(certificate)
    if key is None:
        raise CertificateError(certificate, "needs the key that belongs to it")
    _readable(key)
    try:
        context.load_cert_chain(certificate, key, password=_refuse_password)
    except ssl.SSLError as error:
        reason = error.reason or "one of them is incomplete or not PEM"
        raise CertificateError(certificate, f"cannot be used with {key} ({reason})") from None
    except _EncryptedKeyError:
        raise CertificateError(key, "is encrypted; use a key without a passphrase") from None
    return context


def _readable(path: Path) -> None:
    try:
        path.open("rb").close()
    except OSError as error:
        raise CertificateError(path, f"cannot be read: {error.strerror}") from None


class _EncryptedKeyError(Exception):
    pass


def _refuse_password() -> NoReturn:
    # Without this, OpenSSL prompts on the terminal and waits forever.
    raise _EncryptedKeyError
