"""Who holds a certificate, and the error of a file that is none.

Apart from `cluster.security.certs`, which makes and reads certificates with a large library: every
client needs what is here, and few need that.
"""

from enum import StrEnum
from pathlib import Path


class Kind(StrEnum):
    """What the holder of a certificate may be."""

    NODE = "node"
    CLIENT = "client"


class CertificateError(Exception):
    """A certificate or key file cannot be made or used; the text names the file and the remedy."""

    def __init__(self, path: Path, detail: str) -> None:
        super().__init__(path, detail)
        self.path = path
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.path}: {self.detail}"


def host_in_certificate(host: str) -> str:
    """A host as certificates have it: a name without the last dot, IPv6 without the zone."""
    return host.partition("%")[0].removesuffix(".")
