"""Locks for the blocking and the asyncio client; see `tremula.client.api.locks`.

The real objects live in the client's trio thread, the portal, which keeps their leases alive. Each
class here stands for one of them in the caller's thread, and creates the next:

    LockingFacade -> ElectionFacade -> LockFacade -> HeldLockFacade

Their subclasses add the waiting: the blocking ones are below, and those for asyncio are in
asyncio_coordination.py. `_begin` starts a method in the portal, and returns its future.

Ctrl-C can interrupt a blocking caller between any two lines, and the portal would then renew the
lock for ever. So an acquisition exists before it starts, and every path that raises releases it.
Releasing it twice does no harm.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Self, Unpack

from tremula.client.api.client import TrioClient
from tremula.client.api.locks import Election, Lock, LockOptions, OpenBlocks
from tremula.client.api.locks.held_lock import TrioHeldLock
from tremula.client.facades.base import Facade, ProcessBoundFacade
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.proxy import (
    BlockingForm,
    SharedAttribute,
    SharedMethod,
    SharedStream,
    wait_for_result,
)
from tremula.errors import LockTimeout


class HeldLockFacade(ProcessBoundFacade[TrioHeldLock]):
    """An acquired lock; see `TrioHeldLock`."""

    wait_lost = SharedMethod(TrioHeldLock.wait_lost)
    proclaim = SharedMethod(TrioHeldLock.proclaim)
    release = SharedMethod(TrioHeldLock.release)
    detach = SharedMethod(TrioHeldLock.detach)
    name = SharedAttribute[str]()
    key = SharedAttribute[str]()
    token = SharedAttribute[int]()
    """The fencing token, which is greater for each later holder."""
    lease = SharedAttribute[int]()
    """The id of its lease. Keys that are attached to it are deleted after the release."""
    fence = SharedAttribute[list[Any]]()
    """A condition for `txn` that is true only while this is a holder."""
    lost = SharedAttribute[bool]()
    """Whether the holder must stop, because another one may acquire the lock."""

    def check(self) -> None:
        """Raise LockLost if the lock was lost or released. This sends no request."""
        self._target.check()

    def _start_release(self, is_failed: bool) -> Future[None]:
        """Start to release the lock, or to leave its queue.

        A lost lock raises LockLost, unless the caller `is_failed` with an error of its own.
        """
        if self._portal.is_open:
            return self._begin(TrioHeldLock.finish, is_failed)
        # The client was closed, or this is a forked child, which leaves the lock to its parent.
        if self.lost and not (is_failed or self._portal.is_inherited):
            self.check()
        finished: Future[None] = Future()
        finished.set_result(None)
        return finished


class LockFacade[HeldForm: HeldLockFacade](Facade[Lock]):
    """A lock, a semaphore or a campaign; see `tremula.client.api.locks.Lock`."""

    _held_class: type[HeldForm]

    def __init__(self, lifetime: Lifetime, find: Callable[[TrioClient], Lock]) -> None:
        """`find` makes the real lock from a client, of which a forked child has its own."""
        super().__init__(lifetime, find)
        self.name = self._peek().name
        self._blocks: OpenBlocks[HeldForm] = OpenBlocks()  # `__exit__` finds its own here

    def _prepare(self, is_try: bool) -> HeldForm:
        """Create the acquisition here, so that an interrupted caller can always abandon it."""
        portal, lock = self._resolve()
        return self._held_class(self._lifetime, portal, lock._prepare(is_try))


class ElectionFacade[LockForm: LockFacade[Any]](Facade[Election]):
    """An election; see `tremula.client.api.locks.Election`."""

    _lock_class: type[LockForm]

    leader = SharedMethod(Election.leader)
    observe = SharedStream(Election.observe)

    def campaign(self, value: bytes | str = b"", **options: Unpack[LockOptions]) -> LockForm:
        """Return a lock whose holder is the leader. Observers see its `value`."""
        return self._lock_class(
            self._lifetime, lambda client: self._find(client).campaign(value, **options)
        )


class LockingFacade[LockForm: LockFacade[Any], ElectionForm: ElectionFacade[Any]](
    Facade[TrioClient]
):
    """The client's methods that create locks; see `tremula.client.api.locks.Locking`."""

    _lock_class: type[LockForm]
    _election_class: type[ElectionForm]

    def lock(
        self, name: str, *, value: bytes | str = b"", **options: Unpack[LockOptions]
    ) -> LockForm:
        """Return a lock. Waiters get it in the order of their arrival."""
        return self._lock_class(
            self._lifetime, lambda client: self._find(client).lock(name, value=value, **options)
        )

    def semaphore(
        self, name: str, limit: int, *, value: bytes | str = b"", **options: Unpack[LockOptions]
    ) -> LockForm:
        """Return a lock for up to `limit` holders. All contenders must give the same limit."""
        return self._lock_class(
            self._lifetime,
            lambda client: self._find(client).semaphore(name, limit, value=value, **options),
        )

    def election(self, name: str) -> ElectionForm:
        """Return an election."""
        return self._election_class(
            self._lifetime, lambda client: self._find(client).election(name)
        )


class BlockingHeldLock(HeldLockFacade, BlockingForm):
    """An acquired lock. `with` releases it, and raises `LockLost` on exit if it was lost."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            wait_for_result(self._start_release(is_failed=error is not None))
        except BaseException:
            self._start_release(is_failed=True)  # an interrupt may have come before the release
            raise


class BlockingLock(LockFacade[BlockingHeldLock]):
    """A lock that threads may share. `with` acquires it, and yields the held lock."""

    _held_class = BlockingHeldLock

    def acquire(self) -> BlockingHeldLock:
        """Wait for the lock. Raises LockTimeout."""
        return self._acquire(is_try=False)

    def try_acquire(self) -> BlockingHeldLock | None:
        """Take the lock if it is free, and otherwise return None."""
        try:
            return self._acquire(is_try=True)
        except LockTimeout:
            return None

    def __enter__(self) -> BlockingHeldLock:
        return self._acquire(is_try=False, is_block=True)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        held = None
        try:
            held = self._blocks.innermost(threading.get_ident())
            self._blocks.discard(held)
            wait_for_result(held._start_release(is_failed=error is not None))
        except BaseException:  # an interrupt may have come before any of these steps
            held = held or self._blocks.innermost(threading.get_ident())
            self._blocks.discard(held)
            held._start_release(is_failed=True)
            raise

    def _acquire(self, is_try: bool, is_block: bool = False) -> BlockingHeldLock:
        held = self._prepare(is_try)
        try:
            wait_for_result(held._begin(TrioHeldLock.acquire))
            if is_block:
                self._blocks.push(threading.get_ident(), held)
        except BaseException:
            self._blocks.discard(held)
            wait_for_result(held._start_release(is_failed=True))
            raise
        return held
