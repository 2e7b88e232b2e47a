"""Certificate kinds and the error for unusable certificate files.

Separate from `cluster.security.certs`, which imports a large library that most clients do not need.
"""

from enum import StrEnum
from pathlib import Path


class Kind(StrEnum):
    """The kind of a certificate's holder."""

    NODE = "node"
    CLIENT = "client"


class CertificateError(Exception):
    """A certificate or key file cannot be created or used. The message names file and remedy."""

    def __init__(self, path: Path, detail: str) -> None:
        super().__init__(path, detail)
        self.path = path
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.path}: {self.detail}"


def host_in_certificate(host: str) -> str:
    """Return `host` as certificates spell it: without a trailing dot or an IPv6 zone."""
    return host.partition("%")[0].removesuffix(".")
