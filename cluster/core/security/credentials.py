"""Load a node's TLS contexts from its certificate files, and check those files.

The certificates of a cluster are usually issued together and so expire together. Each node
therefore warns well before its own expires.
"""

import ssl
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from cluster.core.config import NodeConfig
from cluster.core.security.node_files import NodeFiles, watch_node_files
from cluster.core.security.self_check import certificate_problems
from cluster.core.system.findings import Finding, Level
from tremula.net.identity import CertificateError
from tremula.net.reloading import Reloader, ReloadingContext

EXPIRY_WARNING: Final = timedelta(days=30)


class Credentials:
    """One node's TLS contexts, which follow `files`. Without certificates all of these are None."""

    def __init__(self, config: NodeConfig, wall_ms: Callable[[], int]) -> None:
        tls = config.tls
        self.files: Reloader[NodeFiles] | None = None
        self.server: ssl.SSLContext | None = None
        self.probes: ssl.SSLContext | None = None
        self.client: ssl.SSLContext | None = None
        self._config = config
        self._wall_ms = wall_ms
        if tls.ca and tls.certificate and tls.key:
            files = watch_node_files(config.node.name, tls.ca, tls.certificate, tls.key)
            self.files = files
            self.server = ReloadingContext.following(lambda: files.value.server)
            self.probes = ReloadingContext.following(lambda: files.value.probes)
            self.client = ReloadingContext.following(lambda: files.value.client)

    @property
    def expires_at(self) -> datetime | None:
        """When the certificate in use expires."""
        certificate = self.files.value.certificate if self.files else None
        return certificate.not_after if certificate else None

    def findings(self) -> Iterator[Finding]:
        """Report when the certificate and its CA expire, and what is wrong with the files."""
        if self.files is None:
            return
        now = datetime.fromtimestamp(self._wall_ms() / 1000, UTC)
        if self.expires_at is not None:
            yield expiry_finding(str(self._config.tls.certificate), self.expires_at, now)
        if (issuer := self.files.value.issuer) and issuer.not_after - now <= EXPIRY_WARNING:
            remedy = "Replace it: cluster certs rotate-ca"
            yield replace(expiry_finding("its CA", issuer.not_after, now), remedy=remedy)
        if self.files.problem is not None:
            remedy = "The node uses the previous files. Fix these before it restarts."
            yield Finding("certificate", "problem", self.files.problem, remedy)
            return
        try:
            for problem in credential_problems(self._config):
                # Only a warning: peers may trust more CAs than this node does.
                yield Finding("certificate", "warning", problem, "See `cluster docs credentials`.")
        except CertificateError as error:
            yield Finding("certificate", "problem", str(error), "The node would not start again.")


def credential_problems(config: NodeConfig) -> Iterator[str]:
    """Yield the reasons why others would reject the configured certificate, if there is one.

    Raises CertificateError if the files are unusable.
    """
    tls, cluster = config.tls, config.cluster
    if tls.ca and tls.certificate and tls.key:
        has_peers = len(cluster.peers) > 1 or bool(cluster.join)
        files = (tls.ca, tls.certificate, tls.key)
        yield from certificate_problems(*files, node=config.node.name, has_peers=has_peers)


def expiry_finding(what: str, expires_at: datetime, now: datetime) -> Finding:
    """Return a finding about a certificate's remaining lifetime."""
    left = expires_at - now
    level: Level = "ok" if left > EXPIRY_WARNING else "warning" if left > timedelta() else "problem"
    detail = f"{what} expires in {left.days} days" if left > timedelta() else f"{what} has expired"
    remedy = "Renew it: cluster certs renew"
    return Finding("certificate", level, detail, "" if level == "ok" else remedy)
