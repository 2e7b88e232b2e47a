"""One acquisition of a lock, from joining its queue to the release.

Each contender writes the key `NAME/LEASE` under a lease of its own, and the cluster grants the lock
in the order of arrival. The contender then watches both: a long poll reports when its key holds the
lock or is gone, and the lease reports when it was not renewed in time.

A background task (`_run`) sends the requests, so that a caller that is cancelled cannot release
before its `lock.acquire` has arrived, and leave a key behind. Only a holder starts its release
directly, because the next holder is waiting. The states are:

    joining   `lock.acquire` is in flight                        -> waiting, holding
    waiting   its key is in the queue                            -> holding; joining, if it expires
    holding   `_is_holder`                                       -> lost
    lost      `_loss` says why; its caller may still be at work
    leaving   `_is_leaving`: the caller has released it or given up, in any of the states above

`_decided` wakes the caller of `acquire`, and `_left` the caller of `release`.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, Unpack

from tremula.client.api import effects
from tremula.client.api.leases.lease import TrioLease, revoke_or_abandon
from tremula.client.api.requesting import WAIT_ROUND_MS, Requesting, TimeoutOptions
from tremula.client.connection.call import HAS_WRITTEN, is_permanent
from tremula.effects import compare
from tremula.errors import (
    Closed,
    ConnectionLost,
    DefiniteError,
    LimitExceeded,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Rejected,
    RetryRefused,
    TremulaError,
)
from tremula.lazy_imports import trio
from tremula.limits.keys import INTEGER_MAX, LOCK_VALUE_BYTES_MAX
from tremula.runtime.tasks.callback_result import CallbackResult
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_duration

MARGIN_SHARE: Final = 0.2
MARGIN_S_MAX: Final = 2.0
"""A holder that cannot renew gives up this long before its lease can expire, to have time to
stop."""
CLEANUP_S: Final = 1.0
"""How long a caller that failed or was cancelled waits for its key to be removed."""
WATCH_DELAY_S: Final = 0.02
"""A holder watches its key only after this time, which saves a request if it releases sooner."""
JOIN_TIMEOUT_MS_MIN: Final = 1_000
LEASE_ID_MIN: Final = 1 << 60  # no leading zero, so the key ends with the id as it is shown


class LockSettings(NamedTuple):
    """What to acquire, and how."""

    name: str
    kind: str
    limit: int
    value: bytes
    ttl_ms: int
    timeout_ms: int | None  # None waits forever, and 0 not at all


class TrioHeldLock:
    """A lock, a slot of a semaphore or a leadership that this client has acquired.

    As a context manager it releases on exit. If it is lost, it cancels the block and raises
    `LockLost`.
    """

    def __init__(self, client: Requesting, settings: LockSettings) -> None:
        self.name = settings.name  # the lock's name
        self.key = ""  # the holder's key, `NAME/LEASE`
        self.lease = 0  # the ID of its lease; attached keys are deleted after the release
        self.token = 0  # the fencing token, which is greater for each later holder
        self.margin_s = min(settings.ttl_ms * 0.001 * MARGIN_SHARE, MARGIN_S_MAX)
        self.on_lost: Callable[[], object] = lambda: None  # called in the client's thread
        self._client = client
        self._lease = TrioLease(client, settings.ttl_ms)
        self._settings = settings
        self._wait_deadline, self._taken_at = inf, -inf
        self._is_started = self._is_holder = self._is_leaving = self._is_detached = False
        self._loss: str | None = None
        self._error: TremulaError | None = None
        self._release: CallbackResult[object] | None = None  # of the `lock.release` in flight
        self._contending = trio.CancelScope()
        self._block = trio.CancelScope()
        self._decided, self._lost, self._left = trio.Event(), trio.Event(), trio.Event()

    @property
    def deadline(self) -> float:
        """The earliest time at which its lease can expire, on trio's clock."""
        return self._lease.deadline

    @property
    def fence(self) -> list[Any]:
        """A condition for `txn` that is true only while this is a holder."""
        return compare(self.name, "lock", "=", self.token)

    @property
    def lost(self) -> bool:
        """Whether the holder must stop, because another one may acquire the lock."""
        return self._loss is not None or (not self._is_leaving and self._lease.lost)

    def check(self) -> None:
        """Raise LockLost if the lock was lost or released. This sends no request."""
        if self.lost or self._is_leaving:
            raise self._lost_error()

    async def wait_lost(self) -> None:
        """Wait until the lock is lost."""
        await self._lost.wait()

    async def proclaim(self, value: bytes | str, **wait: Unpack[TimeoutOptions]) -> None:
        """Change the value, and keep the lock and the token. Raises LockLost."""
        self.check()
        put = effects.put(self.key, value, lease=self.lease)
        if (
            size := len(value.encode() if isinstance(value, str) else value)
        ) > LOCK_VALUE_BYTES_MAX:
            raise LimitExceeded("lock_value_bytes", size, LOCK_VALUE_BYTES_MAX)
        succeeded, _ = await self._client.request(*effects.txn([self.fence], [put]), **wait)
        if not succeeded:
            self._lose("the cluster has ended it")
            raise self._lost_error()

    async def release(self) -> None:
        """Release the lock. Raises LockLost if it was lost before.

        After any other error, the lock is released when its lease expires.
        """
        if self._is_leaving:
            return
        HAS_WRITTEN.set(True)
        await self._abandon()
        if self._loss is None:
            await self._left.wait()
        if self._loss is not None:
            raise self._lost_error()
        if self._error is not None:
            raise self._error

    async def detach(self) -> None:
        """Stop renewing the lease, but keep the lock, for another process to take over."""
        self._is_detached = True
        await self.release()

    async def finish(self, is_failed: bool) -> None:
        """End a block: release, and raise LockLost unless the block has an error of its own."""
        if is_failed:
            await self._abandon()
            return
        await self.release()
        if self._loss is not None:  # the block has released it, and caught the error
            raise self._lost_error()

    async def _abandon(self) -> None:
        """Release the lock or leave its queue. Wait only briefly, and raise nothing."""
        if self._is_holder and self.lost:
            self._lose("its lease was not renewed in time")
        if self._is_holder and not (self._is_leaving or self._is_detached):
            self._release = self._start_release()
        self._is_leaving = True
        self._contending.cancel()
        if self._is_started:
            with trio.move_on_after(CLEANUP_S, shield=True):
                await self._left.wait()

    async def acquire(self) -> Self:
        """Wait for the lock. `Lock` calls this once."""
        if self._settings.timeout_ms:
            self._wait_deadline = trio.current_time() + self._settings.timeout_ms * 0.001
        try:
            self._client.nursery.start_soon(self._run)
        except RuntimeError:  # the nursery has ended
            raise Closed(self._client.dispatcher.problem) from None
        self._is_started = True
        try:
            await self._decided.wait()
            if not self._is_holder:
                raise self._error or self._lost_error()
        except BaseException:
            await self._abandon()
            raise
        return self

    async def __aenter__(self) -> Self:
        self.on_lost = self._block.cancel
        if self.lost:
            self._block.cancel()
        self._block.__enter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        is_failed = error is not None
        try:
            is_failed &= not self._block.__exit__(kind, error, traceback)
        finally:
            await self.finish(is_failed)

    # --- in the client's task ---

    async def _run(self) -> None:
        try:
            while await self._contend():
                pass
        except TremulaError as error:
            self._error = self._error or (None if self._loss else error)
        except trio.Cancelled:
            is_releasing = self._is_holder and self._is_leaving
            closed = ConnectionLost("the client was closed") if is_releasing else Closed()
            self._error = self._error or closed
            if self._is_holder and not self._is_leaving:
                self._lose("the client was closed")
            raise
        finally:
            self._decided.set()
            self._left.set()

    async def _contend(self) -> bool:
        """Join the queue, wait, hold, and leave. Return whether to start again."""
        try:
            is_granted = await self._join()
        except RetryRefused as error:  # The session did not survive a reconnect.
            await self._release_after(error)
            return not self._is_leaving
        except OutcomeUnknown as error:
            self._error = error
            self._decided.set()
            await self._send_release()
            raise
        if is_granted:
            self._take()
        if not self._is_holder:
            self._contending.deadline = self._wait_deadline
        with self._contending:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_lease, nursery.cancel_scope)
                await self._watch_key(is_granted)
                nursery.cancel_scope.cancel()
            if self._is_holder:
                await trio.sleep_forever()  # It is lost, but may still be at work.
            elif self._settings.timeout_ms != 0:
                self._lease.stop()
                await self._request_patiently("lease.get", self.lease)  # until the outage is over
        if not (self._is_holder or self._is_leaving) and self._contending.cancelled_caught:
            self._error = LockTimeout(self.name, self._settings.timeout_ms or 0)
        is_over = self._is_leaving or self._loss is not None or self._error is not None
        if is_over:
            self._decided.set()
        self._contending = trio.CancelScope()
        await self._leave()
        # A waiter that could not renew its lease, as during a long election, loses only its place.
        return not (is_over or self._is_leaving)

    async def _join(self) -> bool:
        """Join the queue with a new lease, and return whether the lock was free."""
        client, (name, kind, limit, value, ttl_ms, timeout_ms) = self._client, self._settings
        self.lease, sent_at = (
            client.random.randrange(LEASE_ID_MIN, INTEGER_MAX),
            trio.current_time(),
        )
        self.key = f"{name}/{self.lease:x}"
        self._lease = TrioLease(client, ttl_ms)
        options = {"kind": kind, "limit": limit, "wait": timeout_ms != 0}
        left_ms = max((self._wait_deadline - sent_at) * 1000, JOIN_TIMEOUT_MS_MIN)
        try:
            self.token, is_granted = await client.request(
                "lock.acquire",
                [self.key, value, ttl_ms, options],
                timeout=as_duration(int(min(left_ms, client.dispatcher.options.timeout_ms))),
            )
        except Rejected as error:
            if error.code == "lock_held":
                raise LockTimeout(name, 0) from None
            raise
        self._lease.start(self.lease, sent_at)
        return bool(is_granted)

    async def _watch_lease(self, watching: trio.CancelScope) -> None:
        await self._lease.wait_lost(self.margin_s)
        if not self._is_overdue:
            self._lose("its lease has expired or was revoked")
        elif self._is_holder:
            self._lose("its lease was not renewed in time")
        watching.cancel()

    def _take(self) -> None:
        """Become the holder, unless the grant comes too late."""
        if not (self._is_overdue or self._lease.lost or self._contending.cancel_called):
            self._is_holder, self._taken_at = True, trio.current_time()
            self._contending.deadline = inf
            self._decided.set()

    async def _watch_key(self, is_granted: bool) -> None:
        """Take the lock when the cluster hands it over, and return if the key is gone."""
        state = "held" if is_granted else "waiting"
        while state != "gone" and self._loss is None:
            if state == "held" and not self._is_holder:
                self._take()
            if state == "held":
                await trio.sleep_until(self._taken_at + WATCH_DELAY_S)
            arguments = self.key, self.token, state, WAIT_ROUND_MS
            state = await self._request_patiently("lock.wait", *arguments) or state
        if self._is_holder or not self._is_overdue:
            self._lose("its key was deleted, or its lease has ended")

    async def _request_patiently(self, name: str, *arguments: object) -> Any:
        """Retry a request through any outage. Return None if the lock is lost first."""
        while self._loss is None:
            try:
                return await self._client.request(name, arguments)
            except TremulaError as error:
                if is_permanent(error):
                    self._lose(error.message())
                else:
                    await trio.sleep(self._client.dispatcher.options.backoff_s)
        return None

    async def _leave(self) -> None:
        self._lease.stop()
        if not self._is_detached and not await self._send_release() and self._is_holder:
            self._lose("the cluster has ended it")

    async def _send_release(self) -> bool:
        """Remove the key and the lease. Return False if the key did not hold the lock."""
        release, self._release = self._release or self._start_release(), None
        result: Any = await release.wait()
        if isinstance(result, RetryRefused):
            await self._release_after(result)  # harmless, but cannot say what the first one found
            return True
        if isinstance(result, TremulaError):
            raise result
        was_holder, is_revoked = result
        if not is_revoked:
            await revoke_or_abandon(self._client, self.lease)
        return bool(was_holder)

    async def _release_after(self, unknown: RetryRefused) -> None:
        """Release the lock after a request with an unknown outcome. If refused, raise `unknown`."""
        try:
            await self._send_release()
        except DefiniteError as error:
            raise unknown from error

    def _start_release(self) -> CallbackResult[object]:
        release: CallbackResult[object] = CallbackResult()
        self._client.request_nowait("lock.release", [self.key, True], release.set)
        if (link := self._client.dispatcher.link) is not None:
            link.flush()
        return release

    @property
    def _is_overdue(self) -> bool:
        return trio.current_time() >= self._lease.deadline - self.margin_s

    def _lose(self, reason: str) -> None:
        if self._loss is None:
            self._loss = reason
            self._lease.lose(reason)
            self._lost.set()
            self.on_lost()

    def _lost_error(self) -> LockLost:
        default = "it was released" if self._is_leaving else "its lease was not renewed in time"
        return LockLost(format_lease_id(self.lease), self._loss or default, self.name)
