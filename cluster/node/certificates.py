"""Keep a node's TLS files current, and end the sessions whose certificates are no longer accepted.

TLS verifies a certificate only in the handshake. It may be revoked later, or its CA may be removed
from the bundle. On the client port, revocations are part of a client's rights (admission.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import trio

from cluster.access import revocations
from cluster.findings import Finding
from cluster.security.certs import CertificateInfo
from tremula.net.tls import Subject

if TYPE_CHECKING:
    from cluster.node.node import Node

POLL_INTERVAL_S: Final = 1.0
CLIENTS_LISTED_MAX: Final = 1_000


class CertificateWatcher:
    """Reloads the files of one node, and reviews its sessions. Without TLS it does nothing."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._files = node.credentials.files
        self._lock = trio.Lock()
        self._trusted = self._authorities()
        self._removed: set[str] = set()  # the key ids of CAs that this node trusted earlier
        self._reviewed: object = None  # the machine's fingerprints when peers were last reviewed

    async def run(self) -> None:
        """Poll the files until cancelled."""
        if self._files is None:
            return
        self._node.on_applied.append(self._review_revocations)
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            await self.reload()

    async def reload(self) -> None:
        """Load the files if they have changed, and close the sessions of removed CAs."""
        node, files = self._node, self._files
        if files is None:
            return
        async with self._lock:
            if files.is_due() and await node.blocking(files.reload):
                if files.problem is None:
                    node.log.info("certificates reloaded", expires=node.credentials.expires_at)
                else:
                    node.log.error("keeping the previous certificates", problem=files.problem)
        trusted = self._authorities()
        self._removed = (self._removed | self._trusted) - trusted
        self._trusted = trusted
        if self._removed:  # on every call, because a handshake may have begun before the reload
            node.transport.close_refused(self.refusal)
            if node.server is not None:
                node.server.disconnect_clients_of(self._removed)

    def refusal(self, subject: Subject | None) -> str | None:
        """Return why a certificate that passed the handshake is not accepted, if it is not."""
        node = self._node
        if subject is None:
            return None
        if subject.authority in self._removed:
            return f"the CA of the certificate {subject.name!r} is no longer trusted"
        if node.core and revocations.is_revoked(node.machine.connection, subject.key_id):
            return f"the certificate {subject.name!r} is revoked"
        return None

    async def findings(self) -> Iterable[Finding]:
        """Check the files as they are now."""
        if self._files is None:
            return ()
        await self.reload()
        return await self._node.blocking(list, self._node.credentials.findings())

    def _authorities(self) -> set[str]:
        return {each.key_id for each in self._files.value.authorities} if self._files else set()

    def _review_revocations(self) -> None:
        reviewed, self._reviewed = self._reviewed, self._node.machine.fingerprints
        if reviewed is not self._reviewed:
            self._node.transport.close_refused(self.refusal)


async def status(node: Node) -> dict[str, Any]:
    """`certificate.status`: describe the certificates that this node and its clients use."""
    await node.certificates.reload()
    files = node.credentials.files
    subjects = (
        (each.session.peer.subject for each in node.server.connections) if node.server else ()
    )
    clients = [*dict.fromkeys(each for each in subjects if each and not each.is_node)]
    return {
        "node": node.name,
        "certificate": files and files.value.certificate and _describe(files.value.certificate),
        "issuer": files and files.value.issuer and files.value.issuer.key_id,
        "authorities": [_describe(each) for each in files.value.authorities] if files else [],
        "problem": files and files.problem,
        "clients": [
            {"name": each.name, "key_id": each.key_id, "issuer": each.authority}
            for each in clients[:CLIENTS_LISTED_MAX]
        ],
    }


def _describe(info: CertificateInfo) -> dict[str, Any]:
    expires_ms = int(info.not_after.timestamp() * 1000)
    return {
        "name": info.name,
        "serial": info.serial,
        "key_id": info.key_id,
        "expires_ms": expires_ms,
    }
