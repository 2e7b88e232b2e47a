"""Measure how long the largest valid requests hold the event loop, on state that is at its limits.

Run `python -m tests.fuzz.stalls [SCENARIO ...]`. The figure is the CPU time of the longest step of
any task of the node while the request is served.
"""

import gc
import reprlib
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgpack
import trio

from cluster.core.node import process
from tests.fuzz.examples import HOUR_MS, JOB_OPTIONS, TXN, prepare
from tests.fuzz.session import CALLERS, WAITS, Session, open_session
from tests.fuzz.values import Packed
from tests.harness.ports import HOST, free_ports
from tremula.limits.events import REPLACED_BYTES_MAX
from tremula.limits.keys import (
    LEASE_BYTES_MAX,
    LEASE_KEYS_MAX,
    LOCK_HOLDERS_MAX,
    LOCK_VALUE_BYTES_MAX,
    TXN_ROWS_MAX,
)
from tremula.protocol import ERROR, OK

BOUND_MS = 100
SHOWN_FROM_MS = 25
MIB = b"x" * 1_000_000
HEADERS = {f"header-{n}": "v" * 80 for n in range(32)}
COMPETING = {"mode": "competing", "lease_ms": HOUR_MS, "max_in_flight": 10_000}
LARGE_VALUES_MAX = REPLACED_BYTES_MAX // len(MIB)
FULL_JOBS_MAX = 307  # with every option and 16 tags, within the steps of one request
LEASED_PUTS_MAX, CONTENDER_PUTS_MAX = 1_333, 666  # within the steps of one request
SCRAPE = "/metrics"


class Meter:
    """Sends requests, and records the longest step for each kind."""

    def __init__(self, session: Session) -> None:
        self.longest_ms: dict[str, float] = {}
        self.session = session

    async def __call__(self, name: str, *args: Any) -> Any:
        session = self.session
        packed: Any = Packed(msgpack.packb(args))
        gc.freeze()  # the node must not pay for collecting the scenario's objects
        session.timer.longest_s = 0.0
        status, result = OK, None
        if name == SCRAPE:
            async with trio.open_nursery() as nursery:  # the timer ignores this task
                nursery.start_soon(session.node.metrics.render)
        else:
            status, result = await session.send(CALLERS[0], name, packed)
        took_ms = session.timer.longest_s * 1_000
        label = f"{name} {reprlib.repr(args)[:40] if took_ms > BOUND_MS else ''}"
        label += f" -> {result[2][:60]}" if status == ERROR else ""
        self.longest_ms[label] = max(self.longest_ms.get(label, 0), took_ms)
        return result

    async def fill(self, name: str, calls: Iterable[Sequence[Any]]) -> None:
        """Send many requests quickly, and measure only the last, which has the most state."""
        *first, last = calls
        await self.session.request_all(name, first)
        await self(name, *last)


def puts(count: int, prefix: str = "k", size: int = 1) -> list[list[Any]]:
    return [["put", f"{prefix}/{n:06}", b"v" * size, HOUR_MS] for n in range(count)]


def jobs(count: int, prefix: str = "", queue: str = "q") -> list[list[Any]]:
    def options(n: int) -> dict[str, Any]:
        keys = dict.fromkeys(("key", "concurrency_key", "unique_key", "tenant"), f"{prefix}{n}")
        return {**JOB_OPTIONS, **keys, "delay_ms": None, "tags": [f"t{t}" for t in range(16)]}

    return [
        ["job.submit", queue.format(n), "send", b"{}", None, None, options(n)] for n in range(count)
    ]


async def keys(request: Meter) -> None:
    for number in range(30):
        await request("batch", puts(1_000, f"k{number}", 4_000))
    await request("veto.override", "why", "batch", [puts(10_000)])
    await request("veto.override", "why", "batch", [puts(3_000)])
    await request("range", "", "z", 10_000)
    for half in (10_000, TXN_ROWS_MAX // 2):
        await request(
            "txn", [], [["range", start, "z", half, None, True] for start in ("k1", "k2")]
        )
    await request(
        "txn", [], [["range", "k1/000001", "z", TXN_ROWS_MAX // 1_000, None, True]] * 1_000
    )
    await request("txn", [["k1/000001", "value", "!=", b""]] * 1_000, puts(1_000))


async def large_values(request: Meter) -> None:
    names = [item[1] for item in puts(100)]
    for name in names:
        await request("put", name, MIB)
    await request("range", "", "z", 1_000, None, True)
    await request("txn", [[name, "version", ">", 0] for name in names], [])
    await request("txn", [[name, "value", "!=", b""] for name in names], [])
    for items in (puts(100), [["delete", name] for name in names[LARGE_VALUES_MAX:]]):
        await request("batch", items)
        await request("batch", items[:LARGE_VALUES_MAX])


async def events(request: Meter) -> None:
    await request.fill("retention.set", ((f"t.*.{n}.>", HOUR_MS, 10**9) for n in range(100)))
    for number in range(40):
        options = [{"message_id": f"{number}-{n}"} for n in range(1_000)]
        headers = HEADERS if number < 5 else None
        await request(
            "publish_batch",
            [[f"t.{n}.{number}.x", "k", b"", None, headers, options[n]] for n in range(1_000)],
        )
    await request(
        "txn", [], [["emit", f"e.{n}", None, b"", None, None, None, HOUR_MS] for n in range(1_000)]
    )
    await request("events.read", 1, "none.>", 1_000)
    await request("events.read", 1, ">", 1_000)
    await request("events.query", {"pattern": "t.*.*.y"}, None, 1_000)
    await request("events.kept", 1, "t.>")
    await request("topics.list", "", 1_000)
    await request("retention.list")
    await request("hooks.explain", {"revision": 5})
    await request("group.define", "g", "none.>", 1, "earliest", 1, COMPETING)
    await request("group.describe", "g")
    await request("group.join", "g", "m", HOUR_MS)
    await request("group.fetch", "g", "m", 1_000, 1 << 20)
    await request("replay.start", "g", 1)
    await request("doctor.node")


async def effects(request: Meter) -> None:
    await request("group.define", "g", "t", 1, "latest", 1, COMPETING)
    await request("group.join", "g", "m", HOUR_MS)
    for units in (
        [[["job.submit", job[1:]]] for job in jobs(1_000, "a")],
        [[["job.submit", job[1:]]] for job in jobs(FULL_JOBS_MAX - 41, "a")],
        [[["job.submit", ["q", "send", b"{}"]]]] * 1_000,
        [[["job.submit", ["q", "send", b"{}"]]] * 2] * 666,
        [[["txn", TXN]]] * 500,
        [[["batch", [puts(10_000)]]] * 3],
        [[["batch", [puts(30)]]]] * 1_000,
        [[["txn", [[], jobs(1_000, f"b{n}")]] for n in range(3)]],
        [[["job.cancel", ["q", list(range(1_000 * n, 1_000 * n + 1_000))]] for n in range(100)]],
        [[["delayed.cancel", [1]]] * 1_000] * 30,
    ):
        await request("publish_batch", [["t", None, b""]] * len(units))
        lease, _, leased, *_ = await request("group.fetch", "g", "m", 1_000, 1 << 20)
        revisions = [event[0] for _, event in leased]
        settle_items = [[revision, lease, "ack", None] for revision in revisions]
        await request(
            "group.settle",
            "g",
            "m",
            settle_items,
            [*map(list, zip(revisions, units, strict=False))],
        )
        await request("group.settle", "g", "m", settle_items, [])


async def queues(request: Meter) -> None:
    await request("txn", [], jobs(1_000))
    await request("txn", [], [["job.submit", f"queue-{n}", "send", b""] for n in range(900)])
    await request("queue.list")
    ids: list[int] = []
    for number in (0, *range(30)):  # the second request replaces the jobs of the first
        _, submitted = await request("txn", [], jobs(FULL_JOBS_MAX, f"{number}-"))
        ids = [*ids, *(job_id for job_id, _ in submitted)][-1_000:]
    await request("queue.list")
    await request("queue.show", "q")
    await request("job.change", "q", ids, {"priority": "low"})
    await request("job.move", "q", ids, "queue-1")
    await request("job.cancel", "queue-1", ids)
    await request("group.join", "job.q", "m", HOUR_MS)
    for verdict, argument, count_max in (
        ("ack", b"r", 1_000),
        ("ack", b"r" * 4_000, 727),
        ("nack", [0, "e"], 1_000),
        ("nack", [0, "e" * 4_000], 615),
        ("dead", "e" * 1_500, 1_000),
        ("dead", "e" * 4_000, 615),
    ):
        lease, _, leased, *_ = await request("group.fetch", "job.q", "m", 1_000, 1 << 20)
        ids = [event[0] for _, event in leased]
        items = [[job_id, lease, verdict, argument] for job_id in ids]
        await request("group.settle", "job.q", "m", items, [])
        await request("group.settle", "job.q", "m", items[:count_max], [])
    await request("dlq.list", "job.q", 0, 1_000)
    await request("job.retry", "q", ids)
    await request("group.fetch", "job.q", "m", 1_000, 1 << 20)
    await request("group.leave", "m")
    await request("doctor.node")
    await request("queue.remove", "q")


async def large_jobs(request: Meter) -> None:
    ids = [(await request("job.submit", "q", "send", MIB))[0] for _ in range(120)]
    await request("group.join", "job.q", "m", HOUR_MS)
    for verdict, argument in (("nack", [0, "e"]), ("dead", "e")):
        items = [[*each, verdict, argument] for each in await lease_all(request, "job.q", 60)]
        await request("group.settle", "job.q", "m", items, [])
    await request("dlq.list", "job.q", 0, 1_000)
    await request("group.discard", "job.q", [item[0] for item in items])
    await request("queue.define", "other")
    await request("job.move", "q", ids, "other")
    await request("job.cancel", "other", ids)
    await request("queue.remove", "other")


async def dead_letters(request: Meter) -> None:
    await request("group.define", "g", "t", 1, "latest", 1, COMPETING)
    await request("group.join", "g", "m", HOUR_MS)
    dead: list[int] = []
    for _ in range(6):
        await request("publish_batch", [["t", None, b"x" * 4_000]] * 1_000)
        leased = await lease_all(request, "g", 1_000)
        dead += [revision for revision, _ in leased]
        settle_items = [[*each, "dead", "e" * 4_000] for each in leased]
        for half in (settle_items[:500], settle_items[500:]):
            await request("group.settle", "g", "m", half, [])
    await request("dlq.list", "g", 0, 1_000)
    await request("dlq.redrive", "g", dead[:1_000])
    await request("group.discard", "g", dead[-1_000:])
    await request("group.seek", "g", "earliest")
    await request("group.remove", "g")


async def groups(request: Meter) -> None:
    names = [f"{number:0200}" for number in range(990)]
    await request.fill("group.define", ((name, "t.>", 256, "latest", 1) for name in names))
    await request.fill("group.join", ((name, "m", HOUR_MS) for name in names))
    await request.fill("group.join", ((names[0], f"m{n}", HOUR_MS) for n in range(99)))
    await request("group.describe", "1" * 200)
    await request("group.describe", f"{0:0200}")
    await request("group.list")
    await request("group.keepalive", "m")
    await request("doctor.node")
    await request(SCRAPE)
    await request("group.leave", "m")
    await request("group.join", f"{989:0200}", "m", HOUR_MS)  # its session has just expired


async def lease_all(request: Meter, group: str, count: int) -> list[list[int]]:
    """Return the revision and token of `count` events, which may take a fetch each."""
    found: list[list[int]] = []
    while len(found) < count:
        token, _, leased, *_ = await request("group.fetch", group, "m", count - len(found), 1 << 20)
        found += ([event[0], token] for _, event in leased)
    return found


async def replacing_effects(request: Meter) -> None:
    await request("group.define", "g", "t", 1, "latest", 1, COMPETING)
    await request("group.join", "g", "m", HOUR_MS)
    await request("publish_batch", [["t", None, b""]] * 100)
    acks = [[*each, "ack", None] for each in await lease_all(request, "g", 100)]
    deletes = [["delete", [f"k{number}"]] for number in range(100)]
    for _, (key,) in deletes:
        await request("put", key, MIB)
    effects = [[ack[0], [delete]] for ack, delete in zip(acks, deletes, strict=True)]
    for count in (100, LARGE_VALUES_MAX):
        await request("group.settle", "g", "m", acks[:count], effects[:count])
    await request("group.settle", "g", "m", acks[-1:], [[acks[-1][0], deletes]])
    for chosen in (deletes, deletes[-LARGE_VALUES_MAX:]):
        await request("schedule.add", "s", {"when": "0 0 1 1 *"}, chosen)
        await request("schedule.run", "s")


async def large_failures(request: Meter) -> None:
    await request("group.define", "c", "t", 1, "latest", 1, COMPETING)
    await request("group.define", "p", "t", 1, "latest", 1)
    for group in "cp":
        await request("group.join", group, "m", HOUR_MS)
    revisions = [await request("publish", "t", None, MIB) for _ in range(80)]
    leased = await lease_all(request, "c", 80)
    token = (await request("group.describe", "p"))["partitions"][0]["token"]
    most = LARGE_VALUES_MAX // 4
    for some in (*(slice(at, at + most) for at in (0, most)), slice(2 * most, 72)):
        await request("group.settle", "c", "m", [[*each, "dead", "e"] for each in leased[some]], [])
        dead = [[revision, 1, "e"] for revision in revisions[some]]
        await request(
            "group.checkpoint", "p", "m", [[0, token, dead[-1][0], [], False, 0, dead]], []
        )
    await request("dlq.list", "c", 0, 1_000)
    await request("dlq.redrive", "c", revisions)
    await request("group.discard", "c", revisions)
    await request("group.join", "c", "m", HOUR_MS)  # ends the remaining leases
    await request("group.remove", "p")


async def long_queue(request: Meter) -> None:
    for _ in range(100):
        await request("txn", [], [["job.submit", "q", "send", b""]] * 1_000)
    await request("queue.show", "q")
    await request("doctor.node")
    await request(SCRAPE)
    for _ in range(3):
        await request("queue.remove", "q")


async def schedules(request: Meter) -> None:
    for name, done in (
        ("puts", [["batch", [puts(1_000)]]] * 2),
        ("puts", [["batch", [puts(1_000)]]] * 20),
        ("jobs", [["txn", [[], jobs(FULL_JOBS_MAX)]]]),
    ):
        await request("schedule.add", name, {"when": "0 0 1 1 *"}, done)
        await request("schedule.run", name)
        await request("schedule.run", name, int(time.time() * 1_000) - 3 * 366 * 24 * HOUR_MS)
    await request(
        "schedule.add", "leap", {"when": "0 0 29 2 *", "zone": "Europe/Paris"}, [["delete", ["k"]]]
    )
    await request("schedule.run", "leap", 1)
    await request("schedule.next", "leap", 1_000)
    put = ["put", ["k", b"x" * 900]]
    await request.fill(
        "schedule.add", ((f"s{n}", {"when": "0 0 1 1 *"}, [put]) for n in range(995))
    )
    await request("schedule.list")
    await request("doctor.node")


async def access(request: Meter) -> None:
    grants = [f"topics.read:{'x' * 50}.{n}.>" for n in range(100)]
    roles = [f"r{number}" for number in range(100)]
    await request.fill("role.set", ((role, grants) for role in roles))
    await request.fill("token.create", ((f"t{n}", grants[:50], roles[:50]) for n in range(990)))
    await request("token.list")
    await request("role.list")
    await request("role.remove", "r1")
    await request("doctor.node")


async def connected_tokens(request: Meter) -> None:
    roles = {f"r{role}": [f"keys.read:{role}/{n}" for n in range(100)] for role in range(99)}
    await request.fill("role.set", roles.items())
    calls = [(f"t{n}", ["observe"], [*roles]) for n in range(990)]
    for created in await request.session.request_all("token.create", calls):
        await request.session.connect(created["token"])
    await request("token.create", "other", ["observe"], [])
    await request("role.set", "r98", ["observe"])  # disconnects them all


async def webhooks(request: Meter) -> None:
    url = f"http://{HOST}:{free_ports().http}"
    await request.fill("webhook.create", ([{"url": url, "pattern": f"t.{n}"}] for n in range(100)))
    for name in ("webhook.list", "hooks.list", "hooks.metrics", "hooks.events", "doctor.node"):
        await request(name)
    await request(SCRAPE)
    await request("hooks.explain", {"topic": "t.1"})
    await request(
        "hooks.explain", {"topic": "hooks.kv.write_committed", "payload": b"[" + b"1.0," * 999_999}
    )
    await request("hooks.trigger", "t", [[0] * 16_000] * 12)
    for topic in ("t", "hooks.kv.write_committed"):
        for count in (29_000, 250_000, 1_000_000):
            await request("hooks.trigger", topic, b"[" + b"1.0," * count + b"1]")


async def handler_lag(request: Meter) -> None:
    url = f"http://{HOST}:{free_ports().http}"
    await request("webhook.create", {"url": url, "pattern": "t.>"})
    name = (await request("hooks.list"))[0]["handler"]
    await request("group.pause", f"hook.{name}")
    for number in range(300):  # at first with more topics than the index lists
        topics = [f"t.{number if number < 60 else 0}.{n}" for n in range(1_000)]
        await request("publish_batch", [[topic, None, b""] for topic in topics])
    await request("hooks.list")
    await request("hooks.info", name)
    await request("hooks.metrics")
    await request(SCRAPE)


async def oversized(request: Meter) -> None:
    await request("veto.override", "why", "txn", [[], [TXN[2][1]] * 9_000])
    await request("veto.override", "why", "txn", [TXN] * 9_000)
    await request("group.checkpoint", "g", "m", [], [[0, 1, [["txn", TXN]]]] * 9_000)


async def misspellings(request: Meter) -> None:
    for name, args in (await prepare(request, f"{HOST}:{free_ports().http}")).items():
        if name not in WAITS:
            for damaged in with_misspellings(args):
                await request(name, *damaged)


def with_misspellings(value: Any) -> Iterator[Any]:
    """Yield copies of `value` in which one map or array of strings has thousands of near misses."""
    if isinstance(value, dict) and value:
        yield value | {f"{next(iter(value))}{n}": 0 for n in range(16_000)}
        for key, item in value.items():
            yield from (value | {key: each} for each in with_misspellings(item))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            copies = list(with_misspellings(item))
            if isinstance(item, list) and item and all(isinstance(each, str) for each in item):
                copies.append([f"x{n}{item[0]}" for n in range(16_000)])
            yield from ([*value[:at], each, *value[at + 1 :]] for each in copies)


async def job_leases(request: Meter) -> None:
    await request("txn", [], [["job.submit", "q", "send", b""]] * 1_000)
    await request("group.join", "job.q", "m", HOUR_MS)
    lease, _, leased, *_ = await request("group.fetch", "job.q", "m", 1_000, 1 << 20)
    ids = [event[0] for _, event in leased]
    await request("job.cancel", "q", ids, 1_000)
    await request("group.leave", "m")
    await request("txn", [], [["job.submit", "q", "send", b""]] * 1_000)
    await request("group.join", "job.q", "m", HOUR_MS)
    lease, _, leased, *_ = await request("group.fetch", "job.q", "m", 1_000, 1 << 20)
    ids = [event[0] for _, event in leased]
    await request(
        "group.settle", "job.q", "m", [[n, lease, "extend", HOUR_MS + n] for n in ids], []
    )
    await request("job.cancel", "q", ids, 1_000)
    await request("group.join", "job.q", "m", HOUR_MS)


async def checkpoints(request: Meter) -> None:
    await request("group.define", "g", "t", 1, "latest", 1)
    await request("group.join", "g", "m", HOUR_MS)
    for _ in range(10):
        first, count = await request("publish_batch", [["t", None, b""]] * 1_000)
    token = (await request("group.describe", "g"))["partitions"][0]["token"]
    last = first + count - 1
    dead = [[revision, 1, "e"] for revision in range(last - 9_999, last + 1)]
    for some in (dead, dead[:1_600]):
        await request("group.checkpoint", "g", "m", [[0, token, last, [], False, 0, some]], [])
    for events_count, jobs_count in ((1_000, 2), (666, 2), (1_000, 1)):
        first, count = await request("publish_batch", [["t", None, b""]] * events_count)
        row = [0, token, first + count - 1, [], False, count, []]
        unit = [["job.submit", ["q", "send", b"{}"]]] * jobs_count
        await request(
            "group.checkpoint", "g", "m", [row], [[0, first + n, unit] for n in range(count)]
        )


async def leases(request: Meter) -> None:
    ids = range(1, 10_001)
    await request.fill("lease.grant", ((HOUR_MS, number) for number in ids))
    await request("lease.renew", [*ids[::10]])
    await request("lease.renew", [*ids[10::10], 10**9])
    await request("lease.list", None, 1_000)
    value = b"v" * (LEASE_BYTES_MAX // LEASE_KEYS_MAX)
    for lease in (1, 2, 3, 1):  # with the longest keys, which each put takes from another lease
        names = [f"{number:01024}" for number in range(LEASE_KEYS_MAX)]
        for some in (names[:350], names[350:700], names[700:]):
            await request("batch", [["put", name, value, None, None, lease] for name in some])
    await request("lease.get", 1)
    await request("lease.revoke", 1)
    for key, count in (("c{}/{:x}", CONTENDER_PUTS_MAX), ("k{}", LEASED_PUTS_MAX)):
        for shift in (2, 3):
            items = [
                ["put", key.format(n, shift + n), b"", None, None, shift + n] for n in range(1_999)
            ]
            for some in (items, items[:count], items[count : 2 * count]):
                await request("veto.override", "why", "batch", [some])
    await request("doctor.node")
    await request(SCRAPE)
    await request("veto.override", "why", "batch", [[["delete", item[1]] for item in items]])


async def locks(request: Meter) -> None:
    value = b"v" * LOCK_VALUE_BYTES_MAX
    await request.fill("lease.grant", ((HOUR_MS, number) for number in range(1, 101)))
    for lease in (1, 2):  # the end of the first lease hands over all of these locks
        keys = (f"{number:0256}/{lease:x}" for number in range(LEASE_KEYS_MAX))
        await request.fill("lock.acquire", ((key, value) for key in keys))
    await request("lease.revoke", 1)
    options = {"kind": "semaphore", "limit": LOCK_HOLDERS_MAX}
    contenders = [f"s/{1_000 + number:x}" for number in range(2 * LOCK_HOLDERS_MAX + 1)]
    await request.fill("lock.acquire", ((key, value, HOUR_MS, options) for key in contenders))
    await request("lock.get", "s", None, 1_000)
    await request("lock.release", contenders[0], True)
    await request("batch", [["delete", key] for key in contenders[1:251]])
    for lease in range(3, 101):
        await request(
            "batch", [["put", f"q{n}/{lease:x}", b"", None, None, lease] for n in range(500)]
        )
    await request("lock.list", "q", None, 1_000)
    await request("doctor.node")
    await request(SCRAPE)


async def etcd(request: Meter) -> None:
    await request.session.node.client.submit("etcd.declare", ["solo", f"http://{HOST}:2379"])
    for prefix in "abcdefghijklmnopqrst":
        for number in range(5):
            before = (await request("batch", puts(1_000, f"{prefix}{number}", 1_000)))[0]
    for sort in "key", "mod", "value":
        for key, end in (b"a", b"b"), (b"a", b"u"), (b"a1/000001", b""):
            options = {"sort": sort, "descending": True, "revision": before - 4_000 * (end == b"u")}
            await request("etcd.range", key, end, options)
    await request("etcd.txn", [[b"a", b"f1", "mod", ">", 0]], [])
    await request("etcd.txn", [[b"a", b"d", "value", ">", b""]], [])
    for sort, end in ("create", b"b2"), ("value", b"a3"):
        await request("etcd.txn", [], [["range", b"a", end, {"keys_only": True, "sort": sort}]])
    await request("etcd.txn", [], [["range", b"a", b"f1", {"sort": "mod", "limit": 1}]])
    await request("etcd.txn", [], [["range", b"a", b"", {"revision": before - 25_000}]])
    await request("etcd.txn", [], [["delete", b"a", b"a3/000800", False]])
    await request("lease.grant", HOUR_MS, 1)
    contenders = [["put", b"%d/1" % n, b"", 1, True] for n in range(650)]
    nested = [["txn", [], contenders[n::9], []] for n in range(9)]
    await request("etcd.txn", [], nested)
    await request("etcd.txn", [], [["delete", b"0", b"8", False]])
    await request("lease.revoke", 1)
    await request("veto.set", {"name": "r", "keys": "c", "require": "true"})
    await request("etcd.txn", [], [["delete", b"c", b"c3/000800", False]])
    head, _ = await request("etcd.raise_revision", 10**9)
    await large_values(request)
    await request("etcd.txn", [], [["delete", b"k/000070", b"k/000086", False]])
    await request("etcd.compact", head + 1)


async def replaced_history(request: Meter) -> None:
    """Replace as much as each kind of request may, while the history copies and trims it."""
    node = request.session.node
    await node.client.submit("etcd.declare", ["solo", f"http://{HOST}:2379", None, 64 << 20])

    async def fill(count: int, size: int, *options: Any) -> list[str]:
        names = [item[1] for item in puts(count)]
        await request.session.request_all("put", [[name, bytes(size), *options] for name in names])
        await node.storage.checkpoint()  # type: ignore[union-attr]
        return names

    async def measured(name: str, *args: Any) -> None:
        await request(name, *args)
        await request("etcd.range", b"a", b"b", {"sort": "value"})  # in a thread, after a commit

    for count in LARGE_VALUES_MAX, 1_000:
        size = REPLACED_BYTES_MAX // count
        await measured("batch", [["put", name, b""] for name in await fill(count, size)])
        await measured("txn", [], [["delete", name] for name in await fill(count, size)])
    await fill(15, len(MIB))
    await measured("etcd.txn", [], [["delete", b"k", b"l", False]])
    await request("lease.grant", HOUR_MS, 1)
    await fill(LEASE_BYTES_MAX // len(MIB), len(MIB), None, None, 1)
    await measured("lease.revoke", 1)
    await fill(LARGE_VALUES_MAX, len(MIB), 2_000)
    while (await request("etcd.range", b"k", b"l", {"count_only": True}))[4]:
        pass  # until they have expired
    await measured("etcd.compact", (await request("etcd.status"))["revision"])


SCENARIOS = (
    keys, large_values, events, effects, queues, large_jobs, dead_letters, groups, schedules,
    access, webhooks, oversized, job_leases, checkpoints, replacing_effects,
    large_failures, long_queue, handler_lag, misspellings, leases, locks, connected_tokens,
    etcd, replaced_history,
)  # fmt: skip


async def measure(folder: Path, scenario: Callable[[Meter], Awaitable[None]]) -> float:
    """Print the slow requests of a scenario, and return the longest step in milliseconds."""
    async with open_session(folder) as session:
        await scenario(meter := Meter(session))
    for label, took_ms in meter.longest_ms.items():
        if took_ms >= SHOWN_FROM_MS or "->" in label:
            print(f"{took_ms:6.0f} ms  {scenario.__name__}: {label}", flush=True)
    return max(meter.longest_ms.values())


def main(names: list[str]) -> int:
    """Run the named scenarios, or all; returns 1 if a request exceeds the bound."""
    process.settle("normal")  # as a node's process does
    longest_ms = 0.0
    for scenario in SCENARIOS:
        if not names or scenario.__name__ in names:
            with TemporaryDirectory() as folder:
                longest_ms = max(longest_ms, trio.run(measure, Path(folder), scenario))
    return int(longest_ms > BOUND_MS)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
