"""Leases, locks and elections of the asyncio client.

The real objects live in the client's background trio thread (the portal), which renews their
leases. `_begin` starts one of their methods there, and returns a future. The classes here await
those futures, and make sure that a cancelled task still releases what it has acquired.
"""

import asyncio
from contextlib import suppress
from typing import Any, Self

from tremula.client.api.leases.lease import TrioLease
from tremula.client.api.leases.requests import LeaseOrId
from tremula.client.api.locks.held_lock import TrioHeldLock
from tremula.client.facades.admin import (
    LeasesFacade,
)
from tremula.client.facades.asyncio_methods import AsyncioForm
from tremula.client.facades.base import LeaseFacade
from tremula.client.facades.locks import ElectionFacade, HeldLockFacade, LockFacade
from tremula.errors import LockTimeout


class AsyncioLease(LeaseFacade, AsyncioForm):
    """A lease that is renewed during `async with`; see `TrioLease`."""

    async def __aenter__(self) -> Self:
        try:
            await asyncio.wrap_future(self._begin(TrioLease.__aenter__))
        except asyncio.CancelledError:
            self._begin(TrioLease.aclose)  # it may have been granted just now
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await asyncio.shield(asyncio.wrap_future(self._exit(error)))


class AsyncioLeases(LeasesFacade, AsyncioForm):
    """The cluster's leases; see `tremula.client.api.leases.requests.Leases`."""

    def keep_alive(self, lease: LeaseOrId) -> AsyncioLease:
        """Return an existing lease that `async with` renews, but does not revoke."""
        portal, leases = self._resolve()
        return AsyncioLease(self._lifetime, portal, leases.keep_alive(lease))


class AsyncioHeldLock(HeldLockFacade, AsyncioForm):
    """An acquired lock. After a loss, `async with` cancels its block and raises `LockLost`."""

    async def __aenter__(self) -> Self:
        # A timeout without a deadline is asyncio's cancel scope.
        self._block: asyncio.Timeout | None = await asyncio.timeout(None).__aenter__()
        loop = asyncio.get_running_loop()

        def cancel_block() -> None:
            if self._block is not None and self._block.when() is None:
                self._block.reschedule(loop.time())

        def on_lost() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(cancel_block)

        self._target.on_lost = on_lost
        if self.lost:
            cancel_block()
        return self

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        block, self._block = self._block, None
        assert block is not None, "the block was entered"
        try:
            await block.__aexit__(kind, error, traceback)
        except TimeoutError:
            error = None  # It was cancelled for the loss, which `finish` raises.
        await asyncio.shield(asyncio.wrap_future(self._start_release(is_failed=error is not None)))


class AsyncioLock(LockFacade[AsyncioHeldLock]):
    """A lock that tasks may share. `async with` acquires it, and yields the held lock."""

    _held_class = AsyncioHeldLock

    async def acquire(self) -> AsyncioHeldLock:
        """Wait for the lock. Raises LockTimeout."""
        return await self._acquire(self._prepare(is_try=False))

    async def try_acquire(self) -> AsyncioHeldLock | None:
        """Take the lock if it is free, and otherwise return None."""
        with suppress(LockTimeout):
            return await self._acquire(self._prepare(is_try=True))
        return None

    async def __aenter__(self) -> AsyncioHeldLock:
        return await self._blocks.push(asyncio.current_task(), await self.acquire()).__aenter__()

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        await self._blocks.pop(asyncio.current_task()).__aexit__(kind, error, traceback)

    async def _acquire(self, held: AsyncioHeldLock) -> AsyncioHeldLock:
        try:
            await asyncio.wrap_future(held._begin(TrioHeldLock.acquire))
        except BaseException:
            await asyncio.shield(asyncio.wrap_future(held._start_release(is_failed=True)))
            raise
        return held


class AsyncioElection(ElectionFacade[AsyncioLock], AsyncioForm):
    """An election; see `tremula.client.api.locks.Election`."""

    _lock_class = AsyncioLock
