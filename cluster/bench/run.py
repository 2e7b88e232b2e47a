"""Run a plan as a closed loop (fixed concurrency) or an open loop (fixed rate).

A *plan* (workload.py) has the parameters of one measurement of `cluster bench`.

Requests use the client's callback API, which needs no task or wake-up per request, so one Python
process can saturate a cluster. The result includes the client's own CPU usage. Near 100%, the
client was the bottleneck and not the cluster.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from random import Random
from time import perf_counter, process_time
from typing import Any

import trio

from cluster.bench.latency import Latencies
from cluster.bench.workload import (
    MARK_BYTES,
    PREFIX,
    RATE_DEFAULT,
    READ,
    TOPIC,
    BenchPlan,
    Requests,
)
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import VALUE_OR_PAYLOAD

OpenClient = Callable[[int], AbstractAsyncContextManager[TrioClient]]  # takes the connection number
RETRY_S = 0.01  # a slot's backoff after an error, to avoid flooding a failed cluster
FIRST_RESULT_S = 10.0
TICK_S = 0.001  # how often an open loop sends due requests; included in the measured latency


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The measurements of one plan."""

    plan: BenchPlan
    elapsed_s: float
    requests: int
    errors: dict[str, int] = field(default_factory=dict)
    latency_ms: dict[str, float] = field(default_factory=dict)
    parts_ms: dict[str, dict[str, float]] = field(default_factory=dict)  # latency by stage
    client_cpu_percent: float = 0.0

    @property
    def operations_per_s(self) -> float:
        return self.requests * self.plan.batch / self.elapsed_s


class Stopwatch:
    """Measures the elapsed time and the client's share of a processor, from its creation."""

    def __init__(self) -> None:
        self.started, self._started_cpu = perf_counter(), process_time()

    def stop(self, plan: BenchPlan) -> partial[Result]:
        """Return a function that makes the result from the other measurements."""
        elapsed, cpu = perf_counter() - self.started, process_time() - self._started_cpu
        percent = round(100 * cpu / elapsed, 1)
        return partial(Result, plan=plan, elapsed_s=elapsed, client_cpu_percent=percent)


class Meter:
    """Records latencies and errors while `on` is set, which excludes the warm-up. Hot path."""

    def __init__(self) -> None:
        self.on = False
        self.latencies = Latencies()
        self.errors: Counter[str] = Counter()

    async def measure(self, seconds: float) -> None:
        """Record for this long. If a stall has taken all of that time, wait for one result."""
        self.on = True
        await trio.sleep(seconds)
        with trio.move_on_after(FIRST_RESULT_S):
            while not (self.latencies or self.errors):  # noqa: ASYNC110 - keeps the hot path short
                await trio.sleep(RETRY_S)
        self.on = False

    def note_error(self, result: Any) -> bool:
        """Return whether `result` is an error, and count it if the meter is on."""
        if not isinstance(result, TremulaError):
            return False
        if self.on:
            self.errors[result.code] += 1
        return True


async def run(plan: BenchPlan, clients: list[TrioClient]) -> Result:
    """Run a request workload and return its measurements."""
    requests = Requests(plan, Random(0))
    for name, args in requests.preload():
        await clients[0].request(name, args)
    for client in clients:
        await client.request("ping")  # connect and greet before timing starts
    meter = Meter()
    async with trio.open_nursery() as nursery:
        if plan.workload in READ:
            nursery.start_soon(_read, plan, clients, requests, meter)
        elif plan.rate:
            nursery.start_soon(_open_loop, plan, clients, requests, meter)
        else:
            for client in clients:
                nursery.start_soon(_closed_loop, plan, client, requests, meter)
        await trio.sleep(plan.warm_up_s)
        watch = Stopwatch()
        await meter.measure(plan.seconds)
        result = watch.stop(plan)
        nursery.cancel_scope.cancel()
    return result(
        requests=len(meter.latencies),
        errors=dict(meter.errors),
        latency_ms=meter.latencies.summary_ms(),
    )


async def _closed_loop(
    plan: BenchPlan, client: TrioClient, requests: Requests, meter: Meter
) -> None:
    """Keep `depth` requests in flight: each response starts the next request."""
    make, send = requests.request_factory(), client.request_nowait
    add = meter.latencies.add

    def slot() -> Callable[[Any], None]:
        """Return a callback that records a result and sends the slot's next request."""
        started: float | None = None  # None while no request is in flight

        def done(result: Any) -> None:
            nonlocal started
            if isinstance(result, TremulaError):
                meter.note_error(result)
                started = None
                idle.append(done)  # retrying here could fail at once and recurse without end
                stalled.set()
                return
            now = perf_counter()
            if meter.on and started is not None:
                add(now - started)
            started = now
            name, args = make()
            send(name, args, done)

        return done

    idle = [slot() for _ in range(plan.depth)]  # slots for the loop below to start
    while True:
        stalled = trio.Event()
        waiting, idle = idle, []
        for done in waiting:
            done(None)
        await stalled.wait()
        await trio.sleep(RETRY_S)


async def _open_loop(
    plan: BenchPlan, clients: Sequence[TrioClient], requests: Requests, meter: Meter
) -> None:
    """Send requests on schedule, however slow the responses. Latency counts from the due time."""
    assert plan.rate
    make, add, interval = requests.request_factory(), meter.latencies.add, 1.0 / plan.rate
    due = perf_counter()
    number = 0
    while True:
        now = perf_counter()
        while due <= now:
            name, args = make()

            def done(result: Any, due: float = due, is_measured: bool = meter.on) -> None:
                if not meter.note_error(result) and is_measured:
                    add(perf_counter() - due)

            clients[number % len(clients)].request_nowait(name, args, done)
            number += 1
            due += interval
        await trio.sleep(min(TICK_S, max(0.0, due - perf_counter())))


async def _read(
    plan: BenchPlan, clients: Sequence[TrioClient], requests: Requests, meter: Meter
) -> None:
    """Write at a fixed rate, and measure the time from each write until its event arrives."""
    reader = clients[-1]
    events = reader.watch(PREFIX) if plan.workload == "watch" else reader.subscribe(TOPIC)
    sent: dict[bytes, tuple[float, bool]] = {}  # keyed by the mark at the start of the value
    interval = 1.0 / (plan.rate or RATE_DEFAULT)
    marked = requests.marked_write_factory()

    def on_response(result: Any) -> None:
        meter.note_error(result)

    async def write() -> None:
        number = 0
        due = trio.current_time()
        while True:
            number += 1
            mark = number.to_bytes(MARK_BYTES, "big")
            sent[mark] = perf_counter(), meter.on
            name, args = marked(mark, number)
            clients[0].request_nowait(name, args, on_response)
            due += interval
            await trio.sleep_until(due)

    async with trio.open_nursery() as nursery, events:
        nursery.start_soon(write)
        async for event in events:
            arrived = perf_counter()
            mark = event.data[VALUE_OR_PAYLOAD][:MARK_BYTES]
            started, is_measured = sent.pop(mark, (arrived, False))
            if is_measured:
                meter.latencies.add(arrived - started)
