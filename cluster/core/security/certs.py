"""A small CA for one cluster, behind `cluster certs init` and `cluster certs issue`.

A certificate has its holder's name as the common name and its kind as the organizational unit. Only
the kind `node` is accepted on the peer port, so a client that has a node's name is still a client.
A node's name is also among its DNS names, so that peers can verify it at any address.

Issuing never overwrites a file. Private keys are created with mode 0600. The CA keeps a copy of
each certificate in `issued/`, so that it can be revoked when its holder's files are lost.
"""

import datetime
import os
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.core.system.private_files import make_private_directory
from tremula.net.address import check_host, ip_address
from tremula.net.identity import CertificateError, HolderKind, host_in_certificate, key_id_of

BUNDLE, CA_KEY, ISSUED = "ca.crt", "ca.key", "issued"  # in the directory of a CA
NEXT_KEY = "ca.next.key"  # exists from `rotate-ca start` to `switch`
PREVIOUS_KEY = "ca.previous.key"  # exists from `rotate-ca switch` to `finish`
CA_DAYS = 3650
LEAF_DAYS_DEFAULT = 825  # the maximum that Apple's verifier accepts for a private CA
# Errors from parsing a certificate. OpenSSL accepts some that this library rejects.
PARSE_ERRORS = (
    ValueError, x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType,
)  # fmt: skip
_CLOCK_SLACK = datetime.timedelta(minutes=5)  # lets a machine with a slightly slow clock join


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuedCertificate:
    """The paths of a new certificate and its key."""

    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateInfo:
    """The fields of a certificate that matter to an operator."""

    name: str
    kind: str
    hosts: tuple[str, ...]
    not_after: datetime.datetime
    serial: str  # in hexadecimal
    key_id: str


class Authority(NamedTuple):
    """A CA that can sign."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def create_ca(directory: Path, cluster: str, now: datetime.datetime) -> IssuedCertificate:
    """Create `ca.crt` and `ca.key` in `directory`, and the directory if it is missing."""
    make_private_directory(directory)
    created = new_ca(f"{cluster} certificate authority", now)
    return _write(directory / BUNDLE, directory / CA_KEY, *created, "cluster certs rotate-ca")


def new_ca(common_name: str, now: datetime.datetime, *, is_successor: bool = False) -> Authority:
    """Create a CA. A successor gets a unique subject, because it shares a bundle with another."""
    key, attributes = new_key(), [x509.NameAttribute(NameOID.COMMON_NAME, common_name)]
    if is_successor:
        attributes.append(x509.NameAttribute(NameOID.SERIAL_NUMBER, os.urandom(8).hex()))
    name = x509.Name(attributes)
    builder = (
        _builder(name, name, key.public_key(), now, now + datetime.timedelta(days=CA_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(certificate_signing=True), critical=True)
    )
    return Authority(builder.sign(key, hashes.SHA256()), key)


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def issue(
    directory: Path,
    name: str,
    *,
    kind: HolderKind,
    hosts: tuple[str, ...],
    days: int,
    now: datetime.datetime,
) -> IssuedCertificate:
    """Create `NAME.crt` and `NAME.key` in `directory`, signed by the CA in that directory."""
    if not 1 <= days <= CA_DAYS or not name or len(name.encode()) > 64 or "/" in name:
        expected = f"expected a name of 1 to 64 bytes without '/', and 1 to {CA_DAYS} days"
        raise CertificateError(directory / name, expected)
    if f"{name}.key" in (NEXT_KEY, PREVIOUS_KEY):
        raise CertificateError(directory / name, "this name is reserved for the CA")
    key = new_key()
    certificate = sign(
        load_ca(directory), directory / name, key.public_key(), name=name, kind=kind, hosts=hosts,
        now=now, not_after=now + datetime.timedelta(days=days),
    )  # fmt: skip
    paths = directory / f"{name}.crt", directory / f"{name}.key"
    issued = _write(*paths, certificate, key, f"cluster certs renew {name} --dir {directory}")
    record(directory, certificate)
    return issued


def sign(
    authority: Authority,
    path: Path,
    public_key: CertificatePublicKeyTypes,
    *,
    name: str,
    kind: HolderKind,
    hosts: Sequence[str],
    now: datetime.datetime,
    not_after: datetime.datetime,
) -> x509.Certificate:
    """Create the certificate of a node or a client. `path` names it in errors."""
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, kind.value),
            x509.NameAttribute(NameOID.COMMON_NAME, name),
        ]
    )
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if kind is HolderKind.NODE:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = (
        _builder(subject, authority.certificate.subject, public_key, now, not_after)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(certificate_signing=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()),
            critical=False,
        )
    )
    if kind is HolderKind.NODE:
        names = dict.fromkeys(_general_name(path, host) for host in (name, *hosts))
        builder = builder.add_extension(x509.SubjectAlternativeName(list(names)), critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def record_path(directory: Path, certificate: x509.Certificate) -> Path:
    """Return where the CA in `directory` keeps its copy of a certificate."""
    return directory / ISSUED / f"{certificate.serial_number:x}.crt"


def record(directory: Path, certificate: x509.Certificate) -> None:
    """Keep a copy of a certificate in the CA's directory."""
    if not (path := record_path(directory, certificate)).exists():
        replace_files({path: pem([certificate])})


def read_info(path: Path) -> CertificateInfo:
    """Describe the first certificate in a file."""
    try:
        return describe(load_certificates(path)[0])
    except PARSE_ERRORS as error:
        raise CertificateError(path, f"has a malformed field: {error}") from None


def describe(certificate: x509.Certificate) -> CertificateInfo:
    """Describe a certificate. Raises one of `PARSE_ERRORS`."""
    return CertificateInfo(
        name=_attribute(certificate.subject, NameOID.COMMON_NAME),
        kind=_attribute(certificate.subject, NameOID.ORGANIZATIONAL_UNIT_NAME),
        hosts=hosts_of(certificate),
        not_after=certificate.not_valid_after_utc,
        serial=f"{certificate.serial_number:x}",
        key_id=key_id_of(certificate.public_bytes(serialization.Encoding.DER)),
    )


def read_authorities(
    bundle: Iterable[bytes], chain_file: Path
) -> tuple[list[CertificateInfo], CertificateInfo | None]:
    """Describe the CAs in DER that can be parsed, and the one of them that a chain leads to."""
    found, issuer = [], None
    own: list[x509.Certificate] = []
    with suppress(CertificateError):
        own = load_certificates(chain_file)
    for encoded in bundle:
        with suppress(*PARSE_ERRORS):
            authority = x509.load_der_x509_certificate(encoded)
            found.append(describe(authority))
            if issuer is None and any(is_issued_by(each, authority) for each in own):
                issuer = found[-1]
    return found, issuer


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return a certificate's host names and IP addresses. Raises one of `PARSE_ERRORS`."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(str(name.value) for name in names)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: CertificatePublicKeyTypes,
    now: datetime.datetime,
    not_after: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SLACK)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _key_usage(*, certificate_signing: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not certificate_signing,
        key_cert_sign=certificate_signing,
        crl_sign=certificate_signing,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(path: Path, host: str) -> x509.GeneralName:
    try:
        check_host(host.removeprefix("*."))
    except ValueError as error:
        raise CertificateError(path, str(error)) from None
    host = host_in_certificate(host)
    if ip := ip_address(host):
        return x509.IPAddress(ip)
    return x509.DNSName(host.encode("idna").decode())  # TLS compares the IDNA form


def _attribute(name: x509.Name, oid: x509.ObjectIdentifier) -> str:
    found = name.get_attributes_for_oid(oid)
    return str(found[0].value) if found else ""


def load_ca(directory: Path, key_file: str = CA_KEY) -> Authority:
    """Load a CA's key, and its certificate from the bundle or, in a rotation, the records."""
    path = directory / key_file
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except FileNotFoundError:
        detail = "does not exist: pass the directory of the cluster's existing CA with --dir"
        raise CertificateError(path, detail) from None
    except OSError as error:
        raise CertificateError(path, f"cannot be read: {error.strerror}") from None
    except (ValueError, TypeError) as error:
        raise CertificateError(path, f"is not an unencrypted private key in PEM: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(path, "is not a key created by `cluster certs init`")
    records = (directory / ISSUED).glob("*.crt") if key_file != CA_KEY else ()
    for file in chain([directory / BUNDLE], records):
        for certificate in load_certificates(file):
            if certificate.public_key() == key.public_key():
                return Authority(certificate, key)
    raise CertificateError(directory / BUNDLE, f"has no certificate for {path}")


def load_certificates(path: Path) -> list[x509.Certificate]:
    """Load the certificates in a file, of which there is at least one."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise CertificateError(path, f"cannot be read: {error.strerror}") from None
    except PARSE_ERRORS as error:
        raise CertificateError(path, f"is not a certificate in PEM: {error}") from None


def pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def replace_files(contents: Mapping[Path, bytes]) -> None:
    """Replace each file atomically, in order, once all new contents are on disk.

    A file keeps its mode and owner, and a new one is private. Symbolic links are followed.
    """
    staged: dict[Path, Path] = {}
    try:
        for path, data in contents.items():
            target = path.resolve()
            make_private_directory(target.parent)
            descriptor, name = tempfile.mkstemp(".tmp", f".{target.name}.", target.parent)
            staged[Path(name)] = target
            with os.fdopen(descriptor, "wb") as file:
                with suppress(FileNotFoundError):
                    old = target.stat()
                    os.fchmod(descriptor, old.st_mode & 0o777)
                    with suppress(PermissionError):
                        os.fchown(descriptor, old.st_uid, old.st_gid)
                file.write(data)
                file.flush()
                os.fsync(descriptor)
        for temporary, path in staged.items():
            temporary.replace(path)
    except OSError as error:
        raise CertificateError(path, f"cannot be written: {error.strerror}") from None
    finally:
        for temporary in staged:
            temporary.unlink(missing_ok=True)


def _write(
    certificate_path: Path,
    key_path: Path,
    certificate: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    replacing_command: str,
) -> IssuedCertificate:
    for path in (key_path, certificate_path):
        if path.exists():
            detail = f"already exists and is never overwritten; `{replacing_command}` replaces it"
            raise CertificateError(path, detail)
    created = []
    try:
        for path, data, mode in (
            (key_path, key_pem(key), 0o600),
            (certificate_path, pem([certificate]), 0o644),
        ):
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            with os.fdopen(descriptor, "wb") as file:
                created.append(path)
                file.write(data)
    except OSError as error:
        for each in created:
            each.unlink()
        raise CertificateError(path, f"cannot be created: {error.strerror}") from None
    return IssuedCertificate(certificate=certificate_path, key=key_path)
