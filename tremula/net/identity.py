"""Certificate kinds, key ids, and the error for unusable certificate files.

Separate from `cluster.core.security.certs`, which imports a large library that most clients do not
need.
"""

from enum import StrEnum
from hashlib import sha256
from pathlib import Path


class HolderKind(StrEnum):
    """The kind of a certificate's holder."""

    NODE = "node"
    CLIENT = "client"


class CertificateError(Exception):
    """A certificate or key file cannot be created or used. The message names file and remedy."""

    def __init__(self, path: Path, detail: str) -> None:
        super().__init__(path, detail)
        self.path = path  # the file that cannot be used
        self.detail = detail  # the reason

    def __str__(self) -> str:
        return f"{self.path}: {self.detail}"


def host_in_certificate(host: str) -> str:
    """Return `host` as certificates spell it: without a trailing dot or an IPv6 zone."""
    return host.partition("%")[0].removesuffix(".")


def key_id_of(certificate: bytes) -> str:
    """Return the SHA-256 of the SubjectPublicKeyInfo in a DER certificate (RFC 5280, section 4.1).

    Unlike a hash of the whole certificate, its holder cannot change it by altering the signature.
    """

    def contents(at: int) -> tuple[int, int]:
        """Return the start and the end of the contents of the element at `at`."""
        start, size = at + 2, int.from_bytes(certificate[at + 1 : at + 2])
        if size >= 0x80:  # the number of bytes that hold the size
            start += size - 0x80
            size = int.from_bytes(certificate[at + 2 : start])
        return start, start + size

    at = contents(contents(0)[0])[0]
    has_version = certificate[at : at + 1] == b"\xa0"
    for _ in range(has_version + 5):  # serial number, algorithm, issuer, validity, subject
        at = contents(at)[1]
    return sha256(certificate[at : contents(at)[1]]).hexdigest()
