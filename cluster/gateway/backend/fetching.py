"""Long-polling fetches for the callers that share a client.

A fetch is a mutation, so it belongs to a *session*, in which the cluster recognizes a retry by its
sequence number. A fetch may wait a long time for events, so each running one has its own session.
"""

import time
from typing import Any, Final

from tremula.client.asyncio import AsyncioClient
from tremula.errors import Rejected
from tremula.requests.types.groups import Lease
from tremula.values.units import as_duration

_WAIT: Final = 4  # the position of `wait_ms` in the arguments of a fetch
_WAIT_MS_MIN: Final = 100


class FetchSessions:
    """A pool of sessions for fetches, so that a waiting fetch does not block other mutations."""

    def __init__(self, client: AsyncioClient) -> None:
        self._client = client
        self._free: list[tuple[int, int]] = []  # (client_id, last sequence number)

    async def fetch(self, arguments: list[Any], timeout_ms: int) -> Lease:
        """Wait as long as `group.fetch` is asked to, and return its result.

        A node may end a fetch early, such as to see that its caller is alive.
        """
        wait_ms, started_at = arguments[_WAIT], time.monotonic()
        waited_ms = 0
        while True:
            arguments = [*arguments[:_WAIT], wait_ms - waited_ms, *arguments[_WAIT + 1 :]]
            lease = Lease(*await self._send(arguments, timeout_ms - waited_ms))
            if lease.events:
                return lease._replace(waited_ms=lease.waited_ms + waited_ms)
            waited_ms = int((time.monotonic() - started_at) * 1000)
            if waited_ms + _WAIT_MS_MIN >= wait_ms:
                return lease

    async def _send(self, arguments: list[Any], timeout_ms: int) -> Any:
        """Send `group.fetch` in a free session."""
        if self._free:
            client_id, seq = self._free.pop()
        else:
            client_id, seq = int(await self._client.request("session.open")), 0
        seq += 1
        try:
            found = await self._client.request(
                "group.fetch", arguments, timeout=as_duration(timeout_ms), identity=(client_id, seq)
            )
        except Rejected as error:
            if error.code != "session_expired":
                self._free.append((client_id, seq))
            raise
        self._free.append((client_id, seq))
        return found
