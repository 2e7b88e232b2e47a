"""Store stream tickets in the state of a test node."""

import os

from cluster.core.machine.access import secrets
from cluster.core.server.admission import Credentials
from tests.cluster.client_cluster import Cluster
from tests.cluster.tokens import apply

LATER_MS = 2**50


async def ticket_of(cluster: Cluster, requester: Credentials, expires_ms: int) -> Credentials:
    """Store a ticket for the pattern `a.*`, and return what its holder presents."""
    text = secrets.generate_token(os.urandom, prefix=secrets.TICKET_PREFIX)
    presented = secrets.parse_token(text, secrets.TICKET_PREFIX)
    assert presented is not None
    await apply(cluster, "access.ticket", presented.hash, requester.pack(), "a.*", expires_ms)
    return Credentials("gateway", text, for_others=True)
