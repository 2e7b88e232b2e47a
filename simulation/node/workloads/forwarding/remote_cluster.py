"""A fake remote cluster, with the part of the client API that a forwarding handler needs.

A request or its response may be lost, and a request may arrive long after its sender timed out.

The workload in forwards.py uses it, and checks the recorded `commits`. A handler's *position* is a
key here that holds the last revision it has forwarded. Each of its transactions compares and
advances that key, so that a repeated transaction has no effect.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any, Final, NamedTuple

import trio

from tremula.client import Entry
from tremula.client.api.results import Decided, Page
from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.values.units import parse_duration

LATENCY_S: Final = 0.05
LATE_PROBABILITY: Final = 0.01
LATE_S: Final = 4.0
ABANDON_PROBABILITY: Final = 0.08
ABANDONED_S: Final = 0.7
"""For the share `ABANDON_PROBABILITY` of requests, the connection breaks at once and the request
arrives up to this much later."""
LOSS_PROBABILITY: Final = 0.03
POISON: Final = b"poison"
"""The payload that the remote cluster rejects."""
SKIP_AFTER_S: Final = 0.3
"""The remote operator skips a rejected event after this time."""


class Commit(NamedTuple):
    """A transaction of a forwarding handler that the remote cluster applied."""

    position_key: str
    before: bytes | None  # the previous value of that key
    after: bytes
    effects: list[Effect]
    cause: str
    sent_ms: int
    values: dict[str, bytes | None]  # all keys after the transaction


class RemoteCluster:
    """The remote cluster."""

    def __init__(self, random: Random, now_ms: Callable[[], int]) -> None:
        self.nursery: trio.Nursery | None = None
        self.is_reliable = False  # once true, no message is lost
        self.is_reachable = False
        self.in_flight = 0
        self.keys: dict[str, Entry] = {}
        self.commits: list[Commit] = []
        self.now_ms = now_ms
        self._random = random
        self._revision = 0

    def put(self, key: str, value: bytes, ttl_ms: int | None = None) -> int:
        """Write a key and return its revision."""
        self._revision += 1
        expires_ms = None if ttl_ms is None else self.now_ms() + ttl_ms
        self.keys[key] = Entry(key, value, 1, self._revision, 1, expires_ms)
        return self._revision

    def range(self, start: str, end: str, limit: int) -> Page:
        """Read a page of keys."""
        found = [self.keys[key] for key in sorted(self.keys) if start <= key < end]
        return Page(found[:limit], len(found) > limit, self._revision)

    def txn(
        self, compares: Sequence[Sequence[Any]], then: list[Effect], cause: str, sent_ms: int
    ) -> Decided | Rejected:
        """Apply a transaction whose last effect writes the position of a handler."""
        for key, _, _, revision in compares:
            entry = self.keys.get(key)
            if revision != (0 if entry is None else entry.mod_revision):
                return Decided(False, [])
        calls: list[tuple[str, Any]] = [(effect.name, effect.arguments) for effect in then]
        position_key, after, *_ = calls[-1][1]
        before = self.keys.get(position_key)
        for number, (name, arguments) in enumerate(calls):
            # The arguments of a publish are `[topic, key, payload, content type, headers]`.
            if name == "publish" and arguments[2] == POISON:
                if number == 0:
                    assert self.nursery is not None, "the run has begun"
                    revision = arguments[4]["tremula-origin"].rpartition("-")[2]
                    self.nursery.start_soon(self._skip_event, position_key, before, revision)
                return Rejected("vetoed", "a rule refuses this event")
        for name, arguments in calls:
            if name == "put":
                self.put(*arguments[:3])
            elif name == "delete":
                self.keys.pop(arguments[0], None)
        values = {key: entry.value for key, entry in self.keys.items()}
        commit = (position_key, before and before.value, after, then[:-1], cause, sent_ms, values)
        self.commits.append(Commit(*commit))
        return Decided(True, [self._revision])

    async def _skip_event(self, position_key: str, before: Entry | None, revision: str) -> None:
        """Act as an operator who moves the handler's position past a rejected event."""
        await trio.sleep(SKIP_AFTER_S)
        if self.keys.get(position_key) is before:
            self.put(position_key, revision.encode())

    async def request[T](self, do: Callable[[], T | Rejected]) -> T:
        """Send a request, which still proceeds if its sender is cancelled."""
        assert self.nursery is not None, "the run has begun"
        results: list[T | Rejected] = []
        finished = trio.Event()

        async def travel() -> None:
            random = self._random
            late_s = LATE_S if not self.is_reliable and random.random() < LATE_PROBABILITY else 0.0
            if not self.is_reliable and random.random() < ABANDON_PROBABILITY:
                finished.set()
                late_s = ABANDONED_S
            await trio.sleep(random.random() * (LATENCY_S + late_s))
            if self.is_reachable and (self.is_reliable or random.random() >= LOSS_PROBABILITY):
                result = do()
                if self.is_reliable or random.random() >= LOSS_PROBABILITY:
                    results.append(result)
            self.in_flight -= 1
            finished.set()

        self.in_flight += 1
        self.nursery.start_soon(travel)
        await finished.wait()
        if not results:
            raise ConnectionError("the connection broke")
        if isinstance(results[0], Rejected):
            raise results[0]
        return results[0]


class RemoteClient(NamedTuple):
    """A stand-in for a `Client` of the remote cluster."""

    remote: RemoteCluster
    cause: str = ""
    cluster_id: str = "elsewhere"

    def with_meta(self, causation_id: str) -> RemoteClient:
        return self._replace(cause=causation_id)

    async def get(self, key: str) -> Entry | None:
        return await self.remote.request(lambda: self.remote.keys.get(key))

    async def put(self, key: str, value: bytes, ttl: str) -> int:
        ttl_ms = parse_duration(ttl)
        return await self.remote.request(lambda: self.remote.put(key, value, ttl_ms))

    async def range(self, start: str, end: str, limit: int) -> Page:
        return await self.remote.request(lambda: self.remote.range(start, end, limit))

    async def txn(self, compares: Sequence[Sequence[Any]], then: Iterable[Effect]) -> Decided:
        remote, sent_ms = self.remote, self.remote.now_ms()
        return await remote.request(lambda: remote.txn(compares, list(then), self.cause, sent_ms))
