"""Bound the calls of rule code that run at once.

A rule's timeout begins once its request has slots. Until then the request stays in the write window
(ADR 0088), so overload makes the node refuse writes instead of making its rules time out.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from hooks.limits import VETO_SLOT_BYTES, VETO_SLOTS


class CallSlots:
    """A semaphore from which a request takes several slots, in order of arrival."""

    def __init__(self) -> None:
        self._free = VETO_SLOTS
        self._turn = trio.StrictFIFOLock()
        self._freed = trio.Event()

    @asynccontextmanager
    async def hold(self, calls: int, size: int) -> AsyncIterator[None]:
        """Hold slots for a request of `size` bytes. One that needs more than all runs alone."""
        count = min(max(calls, size // VETO_SLOT_BYTES), VETO_SLOTS)
        if count > self._free or self._turn.locked():
            await self._wait_for(count)
        self._free -= count
        try:
            yield
        finally:
            self._free += count
            self._freed.set()

    async def _wait_for(self, count: int) -> None:
        async with self._turn:
            while count > self._free:
                self._freed = trio.Event()
                await self._freed.wait()
