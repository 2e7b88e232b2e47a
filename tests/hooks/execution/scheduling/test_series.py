"""Quick handlers run in series, and a backlog fills batches, with all the usual guarantees."""

from collections import Counter

import pytest
import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, DEFAULT_ON, Sampler
from trio.testing import MockClock

from hooks.attempts.attempt import Attempt
from hooks.execution.events.partition import Item
from hooks.execution.running.running_series import RunningSeries
from hooks.execution.scheduling.batches import FILL_MS
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import DEFAULT_LIMITS
from tests.hooks.execution.single_partition import FAILURE, MINE, one_partition, read, take
from tests.hooks.fleet import Body, Fleet, Node, assert_in_order, running_fleet
from tests.hooks.workbench import write_event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import DONE, Outcome
from tremula.runtime.calls.series import SERIES_MS_MAX

WARM_UP = 150


async def quick(context: HookContext) -> None:
    await trio.sleep(0.0001)


async def start_warm(fleet: Fleet, body: Body, **options: object) -> Node:
    """Start a node whose handler has proved to be quick."""
    fleet.add_handler("h", body, **options)
    (node,) = await fleet.start("a")
    for _ in range(WARM_UP):
        fleet.cluster.put("warm")
    await fleet.until_done("h")
    assert node.service.works[0].pace.series_length > 10
    fleet.begun.clear()
    fleet.ended.clear()
    return node


@pytest.mark.slow
async def test_a_failure_holds_only_the_later_events_of_its_key(clock: MockClock) -> None:
    """Only the failed event gets a second attempt, and the counters and history have each one."""

    async def body(context: HookContext) -> None:
        if context.revision in revisions[4:5] and context.attempt == 1:
            raise ValueError("planned")

    async with running_fleet() as fleet:
        revisions: list[int] = []
        node = await start_warm(fleet, body)
        revisions += [fleet.cluster.put(key) for key in "ab" * 5]
        await fleet.until_done("h")
        assert_in_order(fleet, "h")
        assert fleet.revisions("h")[-3:] == revisions[4::2]
        expected = sorted([*((revision, 1) for revision in revisions), (revisions[4], 2)])
        assert sorted((run.revision, run.attempt) for run in fleet.begun) == expected
        history = node.service.history.of("h")[:11]
        assert sorted((past.revision, past.attempt) for past in history) == expected
        metrics = node.service.works[0].metrics
        assert (metrics.attempts, metrics.failures, metrics.cancelled) == (WARM_UP + 11, 1, 0)


@pytest.mark.slow
async def test_an_event_waits_only_once_behind_a_slow_one(clock: MockClock) -> None:
    """When a quick handler turns slow, all keys run at once, each with its whole timeout."""

    async def body(context: HookContext) -> None:
        await trio.sleep(0 if context.key == "warm" else 0.995)

    async with running_fleet() as fleet:
        await start_warm(fleet, body, timeout="1s", concurrency=20)
        for number in range(20):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        assert len(fleet.begun) == 20
        assert fleet.begun[-1].began - fleet.begun[0].began == pytest.approx(SERIES_MS_MAX / 1000)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["stop", "reload"])
async def test_a_handover_in_a_series_repeats_nothing(end: str, clock: MockClock) -> None:
    """Each event runs once, in order, although its partition moves."""
    async with running_fleet() as fleet:
        node = await start_warm(fleet, quick)
        revisions = [fleet.cluster.put(key) for key in "abc" * 200]
        await trio.sleep(0.001)
        assert 0 < len(fleet.begun) < len(revisions)
        await getattr(node, end)()
        await fleet.start("b")
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == revisions
        assert_in_order(fleet, "h")


def quick_work(keys: str, **options: object) -> HandlerWork:
    work = one_partition(**options)
    for _ in range(WARM_UP):
        work.pace.record(1)
    read(work, *enumerate(keys, 1))
    return work


def begin_series(work: HandlerWork) -> RunningSeries:
    def record(item: Item, outcome: Outcome | None) -> None:
        if outcome is None:
            work.cancel([item])
        else:
            work.end([item], outcome, 0, 0.0)

    (head,) = work.take(0)
    return RunningSeries(
        work,
        Attempt(handler=work.definition, deliveries=(), number=1, token=1, cluster_id=""),
        [head, *work.take_following(head)],
        record=lambda item, _, outcome, __: record(item, outcome),
        record_success=lambda item, outcome, _: record(item, outcome),
        on_cut=lambda: None,
    )


@pytest.mark.parametrize(
    "options", [{"rate": "100/s"}, {"breaker_failures": 3}, {"after": ["other"]}], ids=str
)
def test_a_policy_that_decides_each_start_prevents_series(options: dict[str, object]) -> None:
    """The runner could not apply it."""
    assert not begin_series(quick_work("aab", **options)).following


@pytest.mark.parametrize(
    ("sampler", "flags", "followers"),
    [(DEFAULT_ON, "00", 1), (DEFAULT_ON, "01", 0), (ALWAYS_ON, "00", 0)],
)
def test_a_traced_event_joins_a_series_unless_it_needs_a_span(
    sampler: Sampler, flags: str, followers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sampler may overrule the caller."""
    provider = TracerProvider(sampler, shutdown_on_exit=False)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)
    work = quick_work("a")
    assert work.can_read(2)
    work.offer(to_delivery(write_event(2, "a", traceparent=f"00-{'a' * 32}-{'b' * 16}-{flags}")))
    work.advance(2)
    (head,) = work.take(0)
    assert len(work.take_following(head)) == followers


def test_effects_that_the_node_refuses_are_not_overtaken() -> None:
    """The key runs again from that event, after the series. Other keys keep their outcomes."""
    work = quick_work("ababa")
    series = begin_series(work)
    series.advance([FAILURE, DONE, DONE, DONE])
    assert take(work, 60_000) == []
    series.end(DONE)
    assert [item.revision for item in work.finished] == [2, 4]
    assert [take(work, 60_000) for _ in range(3)] == [[1], [3], [5]]
    assert work.running == 0


@pytest.mark.parametrize("is_lost", [False, True], ids=["paused", "lost"])
def test_returned_events_stay_in_the_log_if_their_partition_has_stopped(is_lost: bool) -> None:
    """They are read again when it continues."""
    work = quick_work("aab")
    series = begin_series(work)
    work.assign([] if is_lost else [MINE._replace(paused=True)], lambda _: ())
    series.cut()
    series.end(None)
    assert not work.has_events
    work.assign([MINE], lambda _: ())
    read(work, *enumerate("aab", 1))
    assert take(work) == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("takes_s", [0, 0.05])
async def test_a_backlog_gives_full_batches(takes_s: float, clock: MockClock) -> None:
    """Only the last batch of each partition is incomplete, and it does not wait."""
    sizes: Counter[int] = Counter()

    async def body(context: HookContext) -> None:
        sizes[len(context.events)] += 1
        await trio.sleep(takes_s)

    async with running_fleet() as fleet:
        fleet.add_handler("h", body, batch_max=128, partitions=8)
        for number in range(5 * DEFAULT_LIMITS.handler_events_max):
            fleet.cluster.put(f"k{number % 500}")
        await fleet.start("a")
        await fleet.until_done("h")
        assert sizes.total() - sizes[128] <= 8, sizes
        assert fleet.begun[-1].began - fleet.begun[0].began < FILL_MS / 1000


def test_a_batch_stops_filling_if_the_backlog_has_nothing_for_it() -> None:
    """A quiet partition does not wait for the end of a long backlog."""
    work = one_partition(batch_max=4)
    assert work.can_read(1_000_000)
    work.offer(to_delivery(write_event(1, "a")))
    work.advance(8)
    assert take(work) == []
    assert take(work, FILL_MS) == [1]
