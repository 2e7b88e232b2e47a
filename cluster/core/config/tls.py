"""The keys of the `[tls]` section."""

from dataclasses import dataclass
from pathlib import Path

from cluster.core.config.values import file_path
from hooks.configuration.parsers import boolean
from hooks.configuration.tables import setting


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSection:
    """The certificates of a node."""

    ca: Path | None = setting(file_path, None, "The cluster's CA certificate.")
    certificate: Path | None = setting(file_path, None, "The node's certificate.")
    key: Path | None = setting(file_path, None, "The node's private key.")
    insecure: bool = setting(boolean, False, "Allow plaintext on addresses other than loopback.")

    @property
    def enabled(self) -> bool:
        return self.certificate is not None
