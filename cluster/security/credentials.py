"""What a node shows to others and whom it believes: TLS for its ports, from files.

All certificates of a cluster are usually issued on one day, and end on one: so a node says in time
when its own does.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cluster.config import NodeConfig
from cluster.findings import Finding, Level
from cluster.security.certs import facts
from cluster.security.identity import CertificateError
from cluster.security.self_check import certificate_problems
from cluster.security.tls import client_context, server_context

ENDS_SOON: Final = timedelta(days=30)


class Credentials:
    """One node's; without certificates all contexts are None, and there is nothing to find."""

    def __init__(self, config: NodeConfig, wall_ms: Callable[[], int]) -> None:
        tls = config.tls
        self.server: ssl.SSLContext | None = None
        self.probes: ssl.SSLContext | None = None
        self.client: ssl.SSLContext | None = None
        self.ends_at: datetime | None = None
        self._config = config
        self._wall_ms = wall_ms
        if tls.ca and tls.certificate and tls.key:
            files = (tls.ca, tls.certificate, tls.key)
            self.server = server_context(*files)
            self.probes = server_context(*files, for_probes=True)
            self.client = client_context(*files)
            self.ends_at = _end(tls.certificate)

    def findings(self) -> Iterator[Finding]:
        """How long the certificate lasts, and what others have against the files as they are."""
        path = self._config.tls.certificate
        if path is None:
            return
        if self.ends_at is not None:
            now = datetime.fromtimestamp(self._wall_ms() / 1000, UTC)
            is_renewed = (_end(path) or self.ends_at) > self.ends_at
            remedy = "Restart the node: the file has a newer one." if is_renewed else ""
            yield lasting(str(path), self.ends_at, now, remedy)
        try:
            for problem in credential_problems(self._config):
                # only a warning: others may know more authorities than this node does
                yield Finding(
                    "certificate", "warning", problem, "See docs/guides/operations.md, TLS."
                )
        except CertificateError as error:
            yield Finding("certificate", "problem", str(error), "The node would not start again.")


def credential_problems(config: NodeConfig) -> Iterator[str]:
    """What others would have against the certificate that a configuration names, if it does;
    a CertificateError when its files cannot be used at all."""
    tls, cluster = config.tls, config.cluster
    if tls.ca and tls.certificate and tls.key:
        has_peers = len(cluster.peers) > 1 or bool(cluster.join)
        files = (tls.ca, tls.certificate, tls.key)
        yield from certificate_problems(*files, node=config.node.name, has_peers=has_peers)


def _end(certificate: Path) -> datetime | None:
    """None where only OpenSSL can read it, which is enough for serving."""
    try:
        return facts(certificate).not_after
    except CertificateError:
        return None


def lasting(what: str, ends_at: datetime, now: datetime, remedy: str = "") -> Finding:
    """How long a certificate is good for."""
    left = ends_at - now
    level: Level = "ok" if left > ENDS_SOON else "warning" if left > timedelta() else "problem"
    detail = f"{what} ends in {left.days} days" if left > timedelta() else f"{what} has expired"
    remedy = remedy or "Issue a new one: cluster certs issue"
    return Finding("certificate", level, detail, "" if level == "ok" else remedy)
