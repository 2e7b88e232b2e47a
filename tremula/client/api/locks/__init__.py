"""Locks, semaphores and elections.

    async with client.lock("reports", timeout="30s") as lock:
        await client.txn([lock.fence], [put("report", b"...")])

A lock is a semaphore with a limit of 1, and an election is a lock with a value.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from types import TracebackType
from typing import Final, Literal, NamedTuple, TypedDict, Unpack, cast

from tremula.client.api import effects
from tremula.client.api.events.subscription import Subscription
from tremula.client.api.locks.held_lock import LockSettings, TrioHeldLock
from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms
from tremula.errors import LockTimeout, Malformed
from tremula.lazy_imports import trio
from tremula.values.units import Duration

TTL_MS: Final = 15_000


class LockOptions(TypedDict, total=False):
    """How to acquire a lock."""

    ttl: Duration | None  # how long a holder that has crashed keeps the lock; default "15s"
    timeout: Duration | Literal[0] | None  # how long to wait; by default forever, 0 not at all


class Contender(NamedTuple):
    """A holder of a lock or a waiter for it. A leader is the holder of an election."""

    key: str  # its key, `NAME/LEASE`
    token: int  # its fencing token
    lease: int  # the ID of its lease
    is_holder: bool  # false while it waits
    kind: str | None  # "lock", "semaphore" or "election"; None if a plain put wrote the key
    limit: int  # the number of holders that the lock allows
    actor: str | None  # the principal that requested the lock
    value: bytes | None  # the value of its key, such as a leader's address


class LockSummary(NamedTuple):
    """A lock with the number of its holders and waiters."""

    name: str  # the lock's name
    kind: str | None  # "lock", "semaphore" or "election"
    limit: int  # the number of holders that it allows
    holders: int  # the number of current holders
    waiters: int  # the number of contenders that wait


class OpenBlocks[T]:
    """The acquisitions of the `with` blocks that tasks or threads have entered on one object."""

    def __init__(self) -> None:
        self._owners: dict[T, object] = {}

    def push(self, owner: object, held: T) -> T:
        self._owners[held] = owner
        return held

    def innermost(self, owner: object) -> T:
        """Return the owner's innermost block, or the last one if another owner has entered it."""
        owners = self._owners.copy()
        return ([held for held in owners if owners[held] == owner] or list(owners))[-1]

    def discard(self, held: T) -> None:
        self._owners.pop(held, None)

    def pop(self, owner: object) -> T:
        held = self.innermost(owner)
        self.discard(held)
        return held


class Lock:
    """A lock, a semaphore or a campaign. Tasks may share it, and it is not reentrant.

    `async with` acquires it, and yields the `HeldLock`.
    """

    def __init__(self, client: Requesting, settings: LockSettings) -> None:
        self.name: str = settings.name  # the lock's name
        self._settings = settings
        self._client = client
        self._blocks: OpenBlocks[TrioHeldLock] = OpenBlocks()

    async def acquire(self) -> TrioHeldLock:
        """Wait for the lock. Raises LockTimeout."""
        return await self._prepare(is_try=False).acquire()

    async def try_acquire(self) -> TrioHeldLock | None:
        """Take the lock if it is free, and otherwise return None."""
        try:
            return await self._prepare(is_try=True).acquire()
        except LockTimeout:
            return None

    async def __aenter__(self) -> TrioHeldLock:
        held = await self.acquire()
        return await self._blocks.push(trio.lowlevel.current_task(), held).__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._blocks.pop(trio.lowlevel.current_task()).__aexit__(kind, error, traceback)

    def _prepare(self, is_try: bool) -> TrioHeldLock:
        settings = self._settings._replace(timeout_ms=0) if is_try else self._settings
        return TrioHeldLock(self._client, settings)


class Election:
    """An election, to campaign in or to observe."""

    def __init__(self, client: Requesting, name: str) -> None:
        self.name = name
        self._client = client

    def campaign(self, value: bytes | str = b"", **options: Unpack[LockOptions]) -> Lock:
        """Return a lock whose holder is the leader. Observers see its `value`."""
        return Lock(self._client, _settings(self.name, "election", 1, value, options))

    async def leader(self, **wait: Unpack[TimeoutOptions]) -> Contender | None:
        """Return the leader, or None."""
        return (await self._read(wait))[0]

    async def observe(self) -> AsyncGenerator[Contender | None]:
        """Yield the leader, or None, now and after each change of the leader or its value.

        An observer that lags skips leaders that have already resigned.
        """
        leader, revision = await self._read({})
        dispatcher = self._client.dispatcher
        credits, prefix = dispatcher.options.credits, f"{self.name}/"
        async with Subscription(dispatcher, "hooks.kv.*", revision + 1, credits, prefix) as events:
            yield leader
            async for event in events:
                if event.revision <= revision or (leader and leader.key != event.key):
                    continue
                previous, value = leader, event.value
                leader, read_at = await self._read({})  # even a put may have ended the leadership
                if previous and leader and previous.token == leader.token and value is not None:
                    leader = leader._replace(value=value)  # each later value has its own event
                else:
                    revision = read_at
                if leader != previous:
                    yield leader

    async def _read(self, wait: TimeoutOptions) -> tuple[Contender | None, int]:
        rows, _, revision = await self._client.request("lock.get", [self.name, None, 1], **wait)
        first = Contender(*rows[0][: len(Contender._fields)]) if rows else None
        return first if first and first.is_holder else None, revision


class Locking(Requesting):
    """The client's methods for locks."""

    def lock(self, name: str, *, value: bytes | str = b"", **options: Unpack[LockOptions]) -> Lock:
        """Return a lock. Waiters get it in the order of their arrival."""
        return Lock(self, _settings(name, "lock", 1, value, options))

    def semaphore(
        self, name: str, limit: int, *, value: bytes | str = b"", **options: Unpack[LockOptions]
    ) -> Lock:
        """Return a lock for up to `limit` holders. All contenders must give the same limit."""
        return Lock(self, _settings(name, "semaphore", limit, value, options))

    def election(self, name: str) -> Election:
        """Return an election."""
        return Election(self, name)

    async def contenders(self, name: str, **wait: Unpack[TimeoutOptions]) -> list[Contender]:
        """Return the holders of a lock, semaphore or election, followed by its waiters."""
        found: list[Contender] = []
        after: int | None = 0
        while after is not None:
            rows, after, _ = await self.request("lock.get", [name, after], **wait)
            found += (Contender(*row[: len(Contender._fields)]) for row in rows)
        return found

    async def locks(self, prefix: str = "", **wait: Unpack[TimeoutOptions]) -> list[LockSummary]:
        """Return the locks, semaphores and elections that are in use, in name order."""
        found: list[LockSummary] = []
        after = None
        while rows := await self.request("lock.list", [prefix, after], **wait):
            found += (LockSummary(*row[: len(LockSummary._fields)]) for row in rows)
            after = found[-1].name
        return found


def _settings(
    name: str, kind: str, limit: int, value: bytes | str, options: LockOptions
) -> LockSettings:
    """Validate the arguments of a lock, as far as the cluster does not. Raises Malformed."""
    if unknown := options.keys() - LockOptions.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if not isinstance(name, str) or not name:
        raise Malformed(f"the name of a {kind} must be a non-empty string")
    ttl_ms = in_ms("ttl", options.get("ttl"))
    timeout_ms = in_ms("timeout", options.get("timeout"))
    data = cast(bytes, effects.put(name, value).arguments[1])
    return LockSettings(name, kind, limit, data, TTL_MS if ttl_ms is None else ttl_ms, timeout_ms)
