"""Keep a node's TLS files current, and end the sessions whose certificates are no longer accepted.

TLS verifies a certificate only in the handshake. It may be revoked later, or its CA may be removed
from the bundle. On the client port, revocations are part of a client's rights (admission.py).
"""

from collections.abc import Iterable
from typing import Final

import trio

from cluster.core.machine.access import revocations
from cluster.core.node.replica import Replica
from cluster.core.raft.transport import Transport
from cluster.core.security.credentials import Credentials
from cluster.core.server import Server
from cluster.core.system.blocking import Blocking
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from tremula.net.tls import Subject

POLL_INTERVAL_S: Final = 1.0


class CertificateWatcher:
    """Reloads the files of one node, and reviews its sessions. Without TLS it does nothing."""

    def __init__(
        self, credentials: Credentials, replica: Replica, blocking: Blocking, log: NodeLog
    ) -> None:
        self.transport: Transport  # set before `run`; it is created with `refusal`
        self.server: Server | None = None
        self._credentials = credentials
        self._replica = replica
        self._blocking = blocking
        self._log = log
        self._files = credentials.files
        self._lock = trio.Lock()
        self._trusted = self._authorities()
        self._removed: set[str] = set()  # the key ids of CAs that this node trusted earlier
        self._reviewed: object = None  # the machine's fingerprints when peers were last reviewed

    async def run(self) -> None:
        """Poll the files until cancelled."""
        if self._files is None:
            return
        self._replica.on_metadata.append(self._review_revocations)
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            await self.reload()

    async def reload(self) -> None:
        """Load the files if they have changed, and close the sessions of removed CAs."""
        files = self._files
        if files is None:
            return
        async with self._lock:
            if files.is_due() and await self._blocking(files.reload):
                if files.problem is None:
                    self._log.info("certificates reloaded", expires=self._credentials.expires_at)
                else:
                    self._log.error("keeping the previous certificates", problem=files.problem)
        trusted = self._authorities()
        self._removed = (self._removed | self._trusted) - trusted
        self._trusted = trusted
        if self._removed:  # on every call, because a handshake may have begun before the reload
            self.transport.close_refused(self.refusal)
            if self.server is not None:
                self.server.disconnect_clients_of(self._removed)

    def refusal(self, subject: Subject | None) -> str | None:
        """Return why a certificate that passed the handshake is not accepted, if it is not."""
        if subject is None:
            return None
        if subject.authority in self._removed:
            return f"the CA of the certificate {subject.name!r} is no longer trusted"
        if self._replica.core and revocations.is_revoked(
            self._replica.machine.connection, subject.key_id
        ):
            return f"the certificate {subject.name!r} is revoked"
        return None

    async def findings(self) -> Iterable[Finding]:
        """Check the files as they are now."""
        if self._files is None:
            return ()
        await self.reload()
        return await self._blocking(list, self._credentials.findings())

    def _authorities(self) -> set[str]:
        return {each.key_id for each in self._files.value.authorities} if self._files else set()

    def _review_revocations(self) -> None:
        reviewed, self._reviewed = self._reviewed, self._replica.machine.fingerprints
        if reviewed is not self._reviewed:
            self.transport.close_refused(self.refusal)
