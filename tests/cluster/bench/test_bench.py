"""The measurement code of `cluster bench`."""

import json
from itertools import count
from random import Random
from time import monotonic
from typing import Any, cast

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from cluster.bench import hook
from cluster.bench import run as driving
from cluster.bench.handling import Marks
from cluster.bench.latency import Latencies, percentile
from cluster.bench.run import Meter
from cluster.bench.workload import (
    CONSUME,
    HANDLE,
    HANDLED,
    HOOK_SUITE,
    JOBS,
    MARK_BYTES,
    PREFIX,
    REACT,
    SEND,
    SUITE,
    WORKLOADS,
    BenchPlan,
    Requests,
)
from cluster.cli.maintenance.bench import choose_endpoints
from hooks.handlers.inprocess import InlineRunner
from tests.hooks.workbench import ListLog, attempt, definition
from tremula.client import TrioClient
from tremula.client.connection.call import Done
from tremula.errors import Timeout
from tremula.events.event import Event
from tremula.runtime.calls.outcomes import Succeeded
from tremula.runtime.loading.registry import Registry


@given(st.lists(st.floats(0, 1e6), min_size=1, max_size=50), st.floats(0.1, 100.0))
def test_percentile_is_the_nearest_rank(times: list[float], percent: float) -> None:
    """It is the smallest sample that covers at least the requested share of samples."""
    ordered = sorted(times)
    found = percentile(ordered, percent)
    share = 100.0 * sum(time <= found for time in ordered) / len(ordered)
    assert share >= percent - 1e-6
    smaller = [time for time in ordered if time < found]
    assert 100.0 * len(smaller) / len(ordered) < percent


def test_finds_nodes_that_are_not_in_the_endpoints() -> None:
    """The leader is found through a follower, and followers through the leader."""
    addresses = {"a": "a.example:1", "b": "b.example:2"}
    follower = {"node": "b", "leader": "a", "term": 3, "client_addresses": addresses}
    leader = {**follower, "node": "a"}
    stale = {"node": "c", "leader": "b", "term": 2}
    down = {"unreachable": "nobody answers"}
    from_b, from_a = [(("10.0.0.2", 2), follower)], [(("10.0.0.1", 1), leader)]
    assert choose_endpoints("leader", from_b) == [("a.example", 1)]
    assert choose_endpoints("leader", [*from_b, *from_a]) == [("10.0.0.1", 1)]
    assert choose_endpoints("followers", from_a) == [("b.example", 2)]
    assert choose_endpoints("spread", [*from_a, *from_b]) == [("10.0.0.1", 1), ("10.0.0.2", 2)]
    assert choose_endpoints("leader", [(("10.0.0.3", 3), stale), *from_b]) == [("a.example", 1)]
    assert choose_endpoints("leader", [(("10.0.0.1", 1), down)]) == []


def test_summary_has_percentiles_in_milliseconds() -> None:
    """Samples from 1 to 1000 ms give the expected percentiles."""
    latencies = Latencies()
    for number in range(1, 1001):
        latencies.add(number / 1000)
    summary = latencies.summary_ms()
    assert (summary["p50"], summary["p99"], summary["p99.9"]) == (500.0, 990.0, 999.0)
    assert (summary["mean"], summary["max"]) == (500.5, 1000.0)
    assert Latencies().summary_ms() == {}


REQUEST_WORKLOADS = [one for one in WORKLOADS if one not in (*CONSUME, HANDLE, REACT, SEND, *JOBS)]


@pytest.mark.parametrize("workload", REQUEST_WORKLOADS)
@pytest.mark.parametrize("batch", [1, 3])
def test_requests_have_the_shape_of_the_protocol(workload: str, batch: int) -> None:
    """Each workload sends its own request type on its own keys, reproducibly for a seed."""
    plan = BenchPlan(workload=workload, batch=batch, keys=10, value_bytes=20)
    make = Requests(plan, Random(1)).request_factory()
    name, args = make()
    assert (name, args) == Requests(plan, Random(1)).request_factory()()
    if name == "batch":
        assert len(args[0]) == batch
        assert all(put[0] == "put" and put[1].startswith(PREFIX) for put in args[0])
    elif name == "publish_batch":
        assert len(args[0]) == batch
    elif name in ("put", "get"):
        assert args[0].startswith(PREFIX)


@pytest.mark.parametrize(("workload", "at"), [("watch", 1), ("deliver", 2)])
def test_a_value_identifies_its_write(workload: str, at: int) -> None:
    """The value starts with the marker of its write and has the requested size."""
    marked = Requests(
        BenchPlan(workload=workload, keys=3, value_bytes=20), Random(1)
    ).marked_write_factory()
    values = [marked(number.to_bytes(MARK_BYTES, "big"), number)[1][at] for number in range(5)]
    assert [int.from_bytes(value[:MARK_BYTES], "big") for value in values] == list(range(5))
    assert {len(value) for value in values} == {20}


def test_reads_use_existing_keys() -> None:
    """Before a get workload runs, all of its keys are written."""
    requests = Requests(BenchPlan(workload="get", keys=1200), Random(1))
    written = [put[1] for _, (puts,) in requests.preload() for put in puts]
    assert written == requests.keys
    assert Requests(BenchPlan(workload="put"), Random(1)).preload() == []


def test_events_are_published_before_they_are_consumed() -> None:
    """The requested number is published in batches, over more keys than a group has members."""
    requests = Requests(BenchPlan(workload="competing", events=1_201, value_bytes=20), Random(1))
    batches = requests.preload()
    assert [name for name, _ in batches] == ["publish_batch"] * 3
    events = [event for _, (items,) in batches for event in items]
    assert len(events) == 1_201
    assert len({event[1] for event in events}) > 100


class AlternatingLatencyClient:
    """A client whose requests alternately take 1 s and 3 s. Every fifth fails."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.numbers = count(1)
        self.in_flight = 0
        self.in_flight_max = 0

    async def request(self, name: str) -> None:
        assert name == "ping"

    def request_nowait(self, name: str, args: list[Any], done: Done) -> None:
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight, self.in_flight_max)
        self.nursery.start_soon(self._respond, next(self.numbers), done)

    async def _respond(self, number: int, done: Done) -> None:
        await trio.sleep(1 if number % 2 else 3)
        self.in_flight -= 1
        done(None if number % 5 else Timeout(1))


async def test_each_request_of_a_closed_loop_is_timed_on_its_own(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The order of responses does not matter, and an error does not reduce the depth."""
    monkeypatch.setattr(driving, "perf_counter", trio.current_time)
    client = AlternatingLatencyClient(nursery)
    result = await driving.run(
        BenchPlan(depth=4, warm_up_s=0.5, seconds=60.0), [cast(TrioClient, client)]
    )
    assert client.in_flight == client.in_flight_max == 4
    assert set(result.latency_ms.values()) - {result.latency_ms["mean"]} == {1000.0, 3000.0}
    assert result.errors["timeout"] > 10
    assert result.requests + sum(result.errors.values()) == next(client.numbers) - 5


def test_plan_names_are_unique() -> None:
    """No two rows of the suite have the same name."""
    plans = (*SUITE, *HOOK_SUITE)
    assert len({plan.name for plan in plans}) == len(plans)


def test_the_handle_workload_sends_unmarked_events_to_the_handler() -> None:
    """The benchmark handler matches the topic, and returns no effects for these events."""
    batches = Requests(BenchPlan(workload=HANDLE, events=700), Random(1)).preload()
    events = [event for _, (items,) in batches for event in items]
    assert len(events) == 700
    assert {event[0] for event in events} == {HANDLED, hook.TOPIC}
    assert {event[3] for event in events} == {None}


async def _handler_effects(content_type: str | None) -> list[Any]:
    """Return the benchmark handler's result for an event."""
    registry = Registry().collect([hook])
    handler = definition(name=hook.HANDLER, pattern=hook.TOPIC, handler_id=hook.HANDLER)
    data = (b"7", content_type, None)
    event = Event(7, hook.TOPIC, "k1", data, None, None, None, 0, None, 0, 5, 0, 30)
    outcome = await InlineRunner(registry, ListLog()).execute(attempt(handler, event))
    assert isinstance(outcome, Succeeded)
    return [effect.to_wire() for effect in outcome.effects]


async def test_the_handler_reports_its_start_time() -> None:
    """It publishes the marker and the time for a marked event, and nothing for others."""
    before = monotonic()
    ((name, arguments),) = await _handler_effects(hook.MARKED)
    assert (name, arguments[0]) == ("publish", hook.SEEN)
    mark, started = json.loads(arguments[2])
    assert mark == "7"
    assert before <= started <= monotonic()
    assert await _handler_effects(None) == []


def test_an_event_counts_once_both_timestamps_are_known() -> None:
    """They may arrive in either order. Failed and warm-up events do not count."""
    meter = Meter()
    marks = Marks(meter)
    marks.send("warm-up")(None)
    meter.on = True
    first, second, third = (marks.send(mark) for mark in "123")
    first(None)
    marks.seen("1", monotonic())
    marks.seen("2", monotonic())
    assert len(meter.latencies) == 1
    second(None)
    third(Timeout(10))
    marks.seen("3", monotonic())
    marks.seen("of an earlier run", monotonic())
    marks.seen("warm-up", monotonic())
    assert len(meter.latencies) == len(marks.to_response) == len(marks.to_start) == 2
    assert meter.errors == {"timeout": 1}
    assert marks.to_start.summary_ms()["max"] <= meter.latencies.summary_ms()["max"]


def test_the_measurement_ends_when_all_events_arrived() -> None:
    """Events sent after the end are neither counted nor awaited."""
    meter = Meter()
    marks = Marks(meter)
    meter.on = True
    on_response = marks.send("1")
    marks.end()
    marks.send("2")
    assert (marks.missing, marks.complete.is_set()) == (1, False)
    on_response(None)
    marks.seen("1", monotonic())
    assert (marks.missing, marks.complete.is_set()) == (0, True)
