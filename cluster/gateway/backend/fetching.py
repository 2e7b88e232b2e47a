"""Long-polling fetches for the callers that share a client.

A fetch is a mutation, so it belongs to a *session*, in which the cluster recognizes a retry by its
sequence number. A fetch may wait a long time for events, so each running one has its own session.
"""

from __future__ import annotations

from typing import Any

from tremula.client.asyncio import AsyncioClient
from tremula.errors import Rejected


class FetchSessions:
    """A pool of sessions for fetches, so that a waiting fetch does not block other mutations."""

    def __init__(self, client: AsyncioClient) -> None:
        self._client = client
        self._free: list[tuple[int, int]] = []  # (client_id, last sequence number)

    async def fetch(self, arguments: list[Any], timeout_ms: int) -> Any:
        """Send `group.fetch` in a free session, and return its result."""
        if self._free:
            client_id, seq = self._free.pop()
        else:
            client_id, seq = int(await self._client.request("session.open")), 0
        seq += 1
        try:
            found = await self._client.request(
                "group.fetch", arguments, timeout_ms=timeout_ms, identity=(client_id, seq)
            )
        except Rejected as error:
            if error.code != "session_expired":
                self._free.append((client_id, seq))
            raise
        self._free.append((client_id, seq))
        return found
