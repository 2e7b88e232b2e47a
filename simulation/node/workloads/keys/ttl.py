"""Keys with a TTL: each expires exactly once, and never early.

A watcher measures the time that really passed, while clocks are set wrong and corrected. The
cluster's clock may run fast by `DRIFT_MAX` (cluster/core/raft/clock.py), so a key may expire that
much early.

In the data of a write event, item 2 is the key's version, and item 4 is its expiry time or None.
The data of an expiry event starts with the revision and version of that write, and the expiry time.
"""

from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

from cluster.core.raft.clock import DRIFT_MAX
from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, FollowingClient, LoopingClient
from simulation.node.workloads.handler_checks import log_of
from simulation.node.workloads.submissions import DELETE, WRITE, Submissions
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.events.event import Event, ExpiryData, WriteData
from tremula.values.units import as_duration

CLIENTS = 3
NUMBER_FROM = 400  # each client number identifies a simulated host
PREFIX = "ttl/"
KEYS = [f"{PREFIX}{number}" for number in range(8)]
TTLS_MS = [300, 1_000, 2_000, 5_000]
EXPIRED = "hooks.kv.ttl_expired"
ROUNDING_MS = 2
"""Both timestamps are truncated to whole milliseconds."""


class Ttl(ClientsWorkload):
    """Several clients that write short-lived keys, and one watcher of those keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.submissions = Submissions("ttl")
        self.ttls_ms: dict[str, int | None] = {}  # by submission name
        self.begun_s: dict[str, float] = {}
        self.seen_s: dict[int, float] = {}  # revision -> time, in order of arrival at the watcher
        self._watcher = Watcher(world, NUMBER_FROM + CLIENTS, Random(random.getrandbits(64)), self)
        super().__init__(world, random, TtlClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS))
        self.tasks += [self._watcher.run]

    def is_done(self) -> bool:
        """Return whether all keys with a TTL have expired, and the watcher has caught up."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        changes = _changes(log_of(node))
        newest = {event.key: event for event in changes}.values()
        if any(event.topic == WRITE and _expires_ms(event) is not None for event in newest):
            return False
        return not changes or self._watcher.newest == changes[-1].revision

    def check(self, events: Sequence[Event]) -> None:
        """Check that each expiry matches the last write, and none is early, missing or repeated."""
        self.submissions.check(events)
        changes = _changes(events)
        if [event.revision for event in changes] != list(self.seen_s):
            raise Violation("the watcher did not see each change once and in order")
        current: dict[str | None, Event] = {}
        for event in changes:
            before = current.pop(event.key, None)
            if event.topic == WRITE:
                current[event.key] = event
                self._check_write(event)
            elif event.topic == EXPIRED:
                self._check_expiry(event, before)
        if unexpired := [event for event in current.values() if _expires_ms(event) is not None]:
            raise Violation(f"these never expired: {unexpired}")

    def _check_write(self, write: Event) -> None:
        ttl_ms = self.ttls_ms[str(write.correlation_id)]
        if (_expires_ms(write) is None) is not (ttl_ms is None):
            raise Violation(f"{write} expires at {_expires_ms(write)}, after {ttl_ms} ms")

    def _check_expiry(self, expiry: Event, write: Event | None) -> None:
        if write is None or _expires_ms(write) is None:
            raise Violation(f"{expiry}: the key had no expiring value")
        expired = expiry.data[ExpiryData.PREVIOUS_REVISION], expiry.data[ExpiryData.VERSION]
        if expired != (write.revision, write.data[WriteData.VERSION]):
            raise Violation(f"{expiry} does not match {write}")
        if expiry.wall_ms < expiry.data[ExpiryData.EXPIRES_MS]:
            raise Violation(f"{expiry} is early by the cluster's clock: {write}")
        name = str(write.correlation_id)
        lived_s = self.seen_s[expiry.revision] - self.begun_s[name]
        ttl_ms = self.ttls_ms[name] or 0
        if lived_s * 1000 < (ttl_ms - ROUNDING_MS) / DRIFT_MAX:
            raise Violation(f"{expiry} after {lived_s:.3f} s: {ttl_ms} ms were requested")


def _expires_ms(write: Event) -> int | None:
    expires_ms: int | None = write.data[WriteData.EXPIRES_MS]
    return expires_ms


def _changes(events: Iterable[Event]) -> list[Event]:
    """Select the changes to this workload's keys."""
    topics = (WRITE, DELETE, EXPIRED)
    return [e for e in events if e.topic in topics and (e.key or "").startswith(PREFIX)]


class TtlClient(LoopingClient[Ttl]):
    """Writes keys with or without a short TTL, overwrites live keys, and deletes keys."""

    async def operate(self, client: TrioClient) -> None:
        key = self.random.choice(KEYS)
        submission = self.workload.submissions.begin()
        name = submission.name
        if self.random.random() < 0.1:
            submission.planned.append((DELETE, key, None))
            args: list[Any] = [key]
        else:
            submission.planned.append((WRITE, key, name.encode()))
            ttl_ms = None if self.random.random() < 0.1 else self.random.choice(TTLS_MS)
            self.workload.ttls_ms[name] = ttl_ms
            self.workload.begun_s[name] = self.world.time_s()
            args = [key, name.encode(), ttl_ms]
        verb = "put" if len(args) > 1 else "delete"
        timeout_ms = self.timeout_ms()
        request = client.request(
            verb, args, timeout=as_duration(timeout_ms), trace=submission.trace
        )
        response = await self.call(f"{verb} {name} {key} {args[2:]}", request)
        revisions = [response.result] if response.result else []
        self.workload.submissions.end(submission, response.outcome, revisions)


class Watcher(FollowingClient[Ttl]):
    """Watches the keys from the beginning."""

    def subscribe(self, client: TrioClient) -> Subscription:
        return client.watch(PREFIX, self.newest + 1)

    async def on_event(self, event: Event, before: int) -> None:
        self.workload.seen_s[event.revision] = self.world.time_s()
