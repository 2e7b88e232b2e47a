"""Erase past values on all nodes, and follow the progress."""

from typing import Any, Final, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions
from tremula.errors import TremulaError

POLL_INTERVAL_S: Final = 0.2

Erasure = dict[str, Any]
Rows = list[Erasure]  # `list` is a method below


class Erasures:
    """Start and inspect erasures. Every method needs the `admin` grant."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def start(
        self,
        *,
        key: str | None = None,
        revision: int | None = None,
        delayed_id: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Start to erase a key's past values, an event's content or a delayed event, and return
        the erasure's ID. A key's current value stays."""
        args = [key, revision, delayed_id]
        return int(await self._requesting.request("erasure.start", args, **wait))

    async def get(self, erasure_id: int, **wait: Unpack[TimeoutOptions]) -> Erasure:
        """Return an erasure. It is complete on all nodes if its `state` is `"done"`."""
        return dict(await self._requesting.request("erasure.get", [erasure_id], **wait))

    async def list(self, limit: int | None = None, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return the newest erasures, newest first."""
        return [*await self._requesting.request("erasure.list", [limit], **wait)]

    async def wait(self, erasure_id: int, **wait: Unpack[TimeoutOptions]) -> Erasure:
        """Return an erasure once it is done, or only waits for nodes that are unreachable or
        blocked. Check its `state`. The timeout applies to each request."""
        while is_advancing(erasure := await self.get(erasure_id, **wait)):
            try:
                await self._requesting.request("erasure.watch", [erasure_id], **wait)
            except TremulaError:  # the next `get` reports a lasting problem
                await self._requesting.driver.sleep(POLL_INTERVAL_S)
        return erasure


def is_advancing(erasure: Erasure) -> bool:
    """Check whether some node is still working on an erasure."""
    states = [node["state"] for node in erasure["nodes"]]
    return erasure["state"] == "scanning" or "pending" in states
