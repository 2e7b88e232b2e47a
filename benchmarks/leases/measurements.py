"""The measurements of leases and locks. The same code runs against both systems."""

import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from time import perf_counter

import trio

from benchmarks.leases.connection import Connection, Lock, System
from benchmarks.peers.targets import Target, at_least, at_most

RENEWED_TTL_S = 5
SINGLE_TTL_S = 2
"""The shortest TTL that etcd grants with its default settings."""
SINGLE_LEASES = 40
SINGLE_INTERVAL_S = 0.053
"""Not a divisor of either system's polling interval, so that deadlines fall in all its phases."""
MASS_LEASES_PER_S = 1_000
"""Sets a TTL that is long enough to create all leases and their keys."""
RENEWALS_PER_CALL = 1_000
CALLS_IN_FLIGHT = 64
WRITE_INTERVAL_S = 0.005
QUEUED_S = 0.15
"""The least time that a contender waits.

etcd starts to serve a watch from a past revision up to 100 ms late. A shorter wait would measure
that delay instead of the handover.
"""


@dataclass(frozen=True, slots=True)
class Sizes:
    """The size of a run."""

    leases: int
    connections: int  # also the larger number of contenders
    seconds: float


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured value, where lower is better, with the bounds that apply to Tremula's."""

    name: str
    unit: str
    value: float
    target: Target | None = None
    ratio_target: Target | None = None  # for etcd's value divided by Tremula's


async def renewals(system: System, sizes: Sizes) -> list[Figure]:
    """Measure the servers' CPU time while clients keep their leases alive."""
    async with _connections(system, sizes.connections) as clients, trio.open_nursery() as nursery:
        for client in clients:
            await nursery.start(client.keep_alive, sizes.leases // len(clients), RENEWED_TTL_S)
        await trio.sleep(RENEWED_TTL_S / 2)
        revision = await clients[0].put("before")
        began, cpu_before = perf_counter(), system.cpu_seconds()
        await trio.sleep(2 * sizes.seconds)
        cores = (system.cpu_seconds() - cpu_before) / (perf_counter() - began)
        events = await clients[0].put("after") - revision - 1
        nursery.cancel_scope.cancel()
    return [
        Figure(
            f"CPU to renew {sizes.leases:,} leases of {RENEWED_TTL_S} s",
            "% of a core",
            100 * cores,
            ratio_target=at_least(0.5, regression=0.33),
        ),
        Figure("events that those renewals add", "", events, target=at_most(0)),
    ]


async def expiry(system: System, sizes: Sizes) -> list[Figure]:
    """Measure the time from a lease's deadline until a watcher sees its key deleted."""
    deadlines: dict[str, float] = {}
    async with system.connect() as client, _until_deleted(system, SINGLE_LEASES) as deleted:
        for number in range(SINGLE_LEASES):
            key = f"leased/{number}"
            deadlines[key] = perf_counter() + SINGLE_TTL_S
            await client.put(key, await client.grant(SINGLE_TTL_S))
            await trio.sleep(SINGLE_INTERVAL_S)
    late_ms = [1000 * (deleted[key] - deadline) for key, deadline in deadlines.items()]
    assert min(late_ms) > -5, f"a lease expired {-min(late_ms):.0f} ms early"
    return [
        Figure("median delay of an expiry", "ms", statistics.median(late_ms)),
        Figure("longest delay of an expiry", "ms", max(late_ms), target=at_most(250)),
    ]


async def mass_expiry(system: System, sizes: Sizes) -> list[Figure]:
    """Let all leases expire together, each with one key, while another client writes."""
    ttl_s = 5 + sizes.leases // MASS_LEASES_PER_S
    leases: list[int] = []
    waits_s: list[float] = []

    async def create(numbers: range) -> None:
        for number in numbers:
            leases.append(lease := await client.grant(ttl_s))
            await client.put(f"leased/{number}", lease)

    async def keep_writing() -> None:
        await trio.sleep(deadline - perf_counter() - 0.1)
        while len(deleted) < sizes.leases:
            began = perf_counter()
            await client.put("other")
            waits_s.append(perf_counter() - began)
            await trio.sleep(WRITE_INTERVAL_S)

    async with system.connect() as client, _until_deleted(system, sizes.leases) as deleted:
        async with trio.open_nursery() as nursery:
            for first in range(CALLS_IN_FLIGHT):
                nursery.start_soon(create, range(first, sizes.leases, CALLS_IN_FLIGHT))
        deadline = perf_counter() + ttl_s
        for first in range(0, len(leases), RENEWALS_PER_CALL):
            await client.renew(leases[first : first + RENEWALS_PER_CALL])
        await keep_writing()
    gone_ms = 1000 * (max(deleted.values()) - deadline)
    return [
        Figure(f"expiring {sizes.leases:,} leases together", "ms", gone_ms, target=at_most(2_000)),
        Figure("the slowest other write meanwhile", "ms", 1000 * max(waits_s), target=at_most(100)),
    ]


async def locks(system: System, sizes: Sizes) -> list[Figure]:
    """Measure the handover of a lock. If a system has several kinds, its fastest counts."""
    figures = []
    for count in (2, sizes.connections):
        async with _connections(system, count) as clients:
            kinds = list(zip(*[await client.locks() for client in clients], strict=True))
            for name, hold_s in (("", QUEUED_S / (count - 1)), (", no hold", 0.0)):
                seconds = sizes.seconds if hold_s else sizes.seconds / 4
                found = [await _handover_ms(kind, hold_s, seconds) for kind in kinds]
                title = f"lock handover, {count} contenders{name}"
                figures.append(Figure(title, "ms", min(found), ratio_target=at_least(0.67)))
    return figures


async def _handover_ms(contenders: Sequence[Lock], hold_s: float, seconds: float) -> float:
    """Return the median time from the start of a release until the next holder runs."""
    acquired: list[float] = []
    released: list[float] = []
    until = perf_counter() + seconds

    async def contend(lock: Lock) -> None:
        while perf_counter() < until:
            async with lock("contended"):
                assert len(acquired) == len(released), "two contenders hold the lock"
                acquired.append(perf_counter())
                await trio.sleep(hold_s)
                released.append(perf_counter())

    async with trio.open_nursery() as nursery:
        for lock in contenders:
            nursery.start_soon(contend, lock)
    pairs = zip(released, acquired[1:], strict=False)
    return 1000 * statistics.median(end - begin for begin, end in pairs if begin < until)


@asynccontextmanager
async def _connections(system: System, count: int) -> AsyncIterator[list[Connection]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(system.connect()) for _ in range(count)]


@asynccontextmanager
async def _until_deleted(system: System, count: int) -> AsyncIterator[dict[str, float]]:
    """Record when leased keys are deleted. On exit, wait until `count` are."""
    deleted: dict[str, float] = {}
    is_complete = trio.Event()

    def record(key: str) -> None:
        deleted[key] = perf_counter()
        if len(deleted) == count:
            is_complete.set()

    async with system.connect() as watcher, trio.open_nursery() as nursery:
        await nursery.start(watcher.watch_deletions, "leased/", record)
        yield deleted
        await is_complete.wait()
        nursery.cancel_scope.cancel()


PARTS: dict[str, Callable[[System, Sizes], Awaitable[list[Figure]]]] = {
    "renewals": renewals,
    "expiry": expiry,
    "mass-expiry": mass_expiry,
    "locks": locks,
}
