"""Close the consumers and leases of a trio client, even if its program was cancelled."""

from __future__ import annotations

from collections.abc import Sequence

from tremula.client.api.groups.consumer import CLOSE_TIMEOUT_S, Consumer
from tremula.client.api.leases.lease import TrioLease
from tremula.lazy_imports import trio


async def shielded_nursery(task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Run a nursery that is shielded from outside cancellation."""
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as nursery:
            task_status.started(nursery)
            await trio.sleep_forever()


async def close_all(remaining: Sequence[Consumer | TrioLease]) -> None:
    """Close consumers or leases, so that others need not wait for them to expire."""
    if remaining:
        with trio.CancelScope(deadline=trio.current_time() + CLOSE_TIMEOUT_S, shield=True):
            async with trio.open_nursery() as nursery:
                for each in remaining:
                    nursery.start_soon(each.aclose)
