"""Measure handler throughput and latency.

Throughput: events are published in batches. Timing runs from the first batch until the cluster's
counters show that all events are handled, which happens when the last checkpoint is committed. The
counters are not polled until the newest event is handled, because the cost of counting a backlog
grows with its size and would make up a fifth of the measurement.

Latency: events are published at a low rate, each with a serial number (its *mark*). The handler
(`cluster.bench.hook`) publishes each mark with its own start time. All times come from one
machine's monotonic clock, so the benchmark must run on the same machine as the nodes. Three times
are recorded per event: when it was sent, when the response arrived (after the commit), and when the
handler started.
"""

import json
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from random import Random
from time import monotonic
from typing import Any, Final

import trio

from cluster.bench.hook import HANDLER, MARKED, SEEN, TOPIC, WEBHOOK
from cluster.bench.latency import Latencies
from cluster.bench.receiver import receive
from cluster.bench.run import Meter, Result, Stopwatch
from cluster.bench.workload import CONSUMED_KEYS, RATE_DEFAULT, SEND, SENT, BenchPlan, Requests
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import PublishedData

IDLE_TIMEOUT_S: Final = 30.0
"""The timeout for the handler to clear its backlog before a run."""
HANDLED_TIMEOUT_MS: Final = 300_000
"""The time limit of a run. The result counts the events handled until then."""
POLL_S: Final = 0.02  # interval for polling the counters; included in the measured time
LAST_MARKS_TIMEOUT_S: Final = 2.0  # how long to wait for the last marks
WARM_UP_BATCHES: Final = 4  # batches
IN_FLIGHT: Final = 8  # concurrent batches, so that publishing is not the bottleneck


async def run_handling(plan: BenchPlan, clients: list[TrioClient]) -> Result:
    """Measure how many events are handled per second."""
    batches = Requests(plan, Random(0)).preload()
    # Warm up with all keys, so that every partition has an owner before timing starts.
    warm_up = await _publish_all(clients, batches[:WARM_UP_BATCHES])
    await clients[0].wait_handled(HANDLER, warm_up, timeout=f"{HANDLED_TIMEOUT_MS}ms")
    before = await _wait_until_idle(clients[0])
    watch = Stopwatch()
    handled: dict[str, int] = {}
    with trio.move_on_after(HANDLED_TIMEOUT_MS / 1000):
        newest = await _publish_all(clients, batches)
        await clients[0].wait_handled(HANDLER, newest, timeout=f"{HANDLED_TIMEOUT_MS}ms")
        while True:
            (row,) = await clients[0].hooks.metrics(HANDLER)
            handled = {name: row[name] - count for name, count in before.items()}
            if sum(handled.values()) >= plan.events:
                break
            await trio.sleep(POLL_S)
    result = watch.stop(plan)
    dead_letters = handled.get("dead_letters", 0)
    return result(
        requests=min(plan.events, sum(handled.values())),
        errors={"given up": dead_letters} if dead_letters else {},
    )


async def _wait_until_idle(client: TrioClient, handler: str = HANDLER) -> dict[str, int]:
    """Wait until the handler has no lag, and return its counters."""
    with trio.fail_after(IDLE_TIMEOUT_S):
        while True:
            (row,) = await client.hooks.metrics(handler)
            if not row["lag"]:
                return {name: row[name] for name in ("completed", "dead_letters")}
            await trio.sleep(POLL_S)


async def _publish_all(clients: Sequence[TrioClient], batches: list[tuple[str, list[Any]]]) -> int:
    """Publish all batches, and return the newest revision."""
    waiting = iter(batches)
    newest = 0

    async def publish(client: TrioClient) -> None:
        nonlocal newest
        for name, args in waiting:  # the iterator is shared, so each batch is sent once
            first, count, *_ = await client.request(name, args)
            newest = max(newest, first + count - 1)

    async with trio.open_nursery() as nursery:
        for number in range(IN_FLIGHT):
            nursery.start_soon(publish, clients[number % len(clients)])
    return newest


class Marks:
    """Tracks the timestamps of each marked event in flight."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._sent: dict[str, tuple[float, bool]] = {}
        self._responded: dict[str, float] = {}
        self._started: dict[str, float] = {}
        self._ended = False
        self.to_start = Latencies()  # from the response; negative if the handler started first
        self.to_response = Latencies()
        self.complete = trio.Event()  # set after `end`, once all measured events are seen

    def end(self) -> None:
        """Stop measuring. Events sent from now on are not counted."""
        self._meter.on = False
        self._ended = True
        self._check()

    def send(self, mark: str) -> Callable[[Any], None]:
        """Record the send time, and return the callback for the response."""
        self._sent[mark] = monotonic(), self._meter.on

        def on_response(result: Any) -> None:
            if self._meter.note_error(result):
                self._sent.pop(mark, None)
                self._check()
                return
            self._responded[mark] = monotonic()
            self._settle(mark)

        return on_response

    def seen(self, mark: str, started: float) -> None:
        """Record the start time that the handler reported."""
        if mark in self._sent:
            self._started[mark] = started
            self._settle(mark)

    @property
    def missing(self) -> int:
        """The number of measured events that the handler has not reported yet."""
        return sum(is_measured for _, is_measured in self._sent.values())

    def _settle(self, mark: str) -> None:
        if mark not in self._responded or mark not in self._started:
            return
        sent, is_measured = self._sent.pop(mark)
        responded, started = self._responded.pop(mark), self._started.pop(mark)
        if is_measured:
            self._meter.latencies.add(started - sent)
            self.to_response.add(responded - sent)
            self.to_start.add(started - responded)
        self._check()

    def _check(self) -> None:
        if self._ended and not self.missing:
            self.complete.set()


async def run_reaction(plan: BenchPlan, clients: list[TrioClient]) -> Result:
    """Measure the latency from a write to its handler's start, or to a webhook's receiver."""
    meter = Meter()
    marks = Marks(meter)
    sends = plan.workload == SEND
    writer, reader = clients
    async with trio.open_nursery() as nursery:
        if sends:
            await nursery.start(receive, partial(_record_webhook, marks))
        else:
            await nursery.start(_read, reader, marks)
        await _wait_until_idle(writer, WEBHOOK if sends else HANDLER)
        nursery.start_soon(_write, plan, writer, marks, SENT if sends else TOPIC)
        await trio.sleep(plan.warm_up_s)
        watch = Stopwatch()
        await meter.measure(plan.seconds)
        marks.end()
        result = watch.stop(plan)
        with trio.move_on_after(LAST_MARKS_TIMEOUT_S):
            await marks.complete.wait()
        nursery.cancel_scope.cancel()
    errors = dict(meter.errors)
    if marks.missing:
        errors["not seen"] = marks.missing
    return result(
        requests=len(meter.latencies),
        errors=errors,
        latency_ms=meter.latencies.summary_ms(),
        parts_ms={
            "written": marks.to_response.summary_ms(),
            f"written to {'received' if sends else 'started'}": marks.to_start.summary_ms(),
        },
    )


async def _read(
    reader: TrioClient, marks: Marks, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    async with reader.subscribe(SEEN) as events:
        task_status.started()
        async for event in events:
            mark, started = json.loads(event.data[PublishedData.PAYLOAD])
            marks.seen(mark, started)


def _record_webhook(marks: Marks, head: bytes, body: bytes) -> int:
    marks.seen(str(json.loads(body)["data"]), monotonic())
    return HTTPStatus.NO_CONTENT


async def _write(plan: BenchPlan, writer: TrioClient, marks: Marks, topic: str) -> None:
    """Publish at the plan's rate, rotating keys so that no event waits for the previous one."""
    interval = 1.0 / (plan.rate or RATE_DEFAULT)
    due = trio.current_time()
    number = 0
    while True:
        number += 1
        mark = str(number)
        args = [topic, f"k{number % CONSUMED_KEYS}", mark.encode(), MARKED, None]
        on_response = marks.send(mark)
        try:
            writer.request_nowait("publish", args, on_response)
        except TremulaError as error:
            on_response(error)
        due += interval
        await trio.sleep_until(due)
