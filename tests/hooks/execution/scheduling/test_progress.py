"""A key in trouble holds only itself, and an outage uses up the attempts of few keys."""

import re
from collections import Counter
from itertools import count
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.execution.events.states import TRANSITIONS, ItemState, KeyState
from hooks.limits import SNOOZED_EVENT_BYTES
from tests.harness.paths import ROOT
from tests.harness.waiting import until
from tests.hooks.deploys.declaring import declare, start
from tests.hooks.execution.single_partition import FAILURE, LIMITS, one_partition, read, take_all
from tests.hooks.execution.small_buffers import SMALL
from tests.hooks.fleet import Fleet, assert_in_order, running_fleet
from tremula import HookContext, Snooze, put
from tremula.groups.assignment import partition_of
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Postponed, Succeeded

HOUR: Any = {"retry_for": "1h"}


async def by_name(context: HookContext) -> None:
    """Behave as the key's name says."""
    kinds = {str(event.key).split()[0] for event in context.events}
    await trio.sleep(max({"hangs": 25, "late": 2, "busy": 0.05}.get(k, 0.001) for k in kinds))
    if kinds & {"fails", "late"}:
        raise ValueError("planned")
    if "polls" in kinds:
        await trio.sleep(0.2)
        raise Snooze("10ms")


async def seconds_to_handle(fleet: Fleet, *keys: str) -> float:
    started = trio.current_time()
    revisions = {fleet.cluster.put(key) for key in keys}
    await until(lambda: revisions <= {*fleet.revisions("h")})
    return trio.current_time() - started


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "keys", "events", "policy"),
    [
        ("fails", 40, 40, HOUR),
        ("fails", 1, 300, {"on_failure": "block"}),
        ("late", 6, 6, {"concurrency": 3, **HOUR}),
        ("polls", 40, 40, {"concurrency": 2}),
        ("hangs", 2, 100, {"timeout": "30s"}),
        ("busy", 3, 300, {"concurrency": 1}),
        ("limited", 20, 100, {"rate_per_key": "1/m"}),
    ],
    ids=str,
)
async def test_healthy_keys_pass(
    trouble: str, keys: int, events: int, policy: dict[str, Any], clock: MockClock
) -> None:
    """There are more events in trouble, and more completions above them, than the limits."""
    async with running_fleet(**SMALL) as fleet:
        declare(fleet, by_name, partitions=1, **policy)
        await start(fleet, "a")
        for number in range(events):
            fleet.cluster.put(f"{trouble} {number % keys}")
        await trio.sleep(10)
        for number in range(20):
            assert await seconds_to_handle(fleet, f"healthy {number}") < 1
        assert_in_order(fleet, "h")


@pytest.mark.slow
async def test_failing_keys_leave_most_of_a_rate_to_the_others(clock: MockClock) -> None:
    """Their attempts are quick, so they need hardly any of the slots' time."""
    async with running_fleet() as fleet:
        declare(fleet, by_name, rate="10/s", **HOUR)
        await start(fleet, "a")
        for number in range(20):
            fleet.cluster.put(f"fails {number}")
        await trio.sleep(10)  # each has had its first retry
        assert await seconds_to_handle(fleet, *map(str, range(40))) < 5


async def test_reading_resumes_when_all_ready_keys_begin_to_wait(clock: MockClock) -> None:
    """They have filled the buffer while the only slot was busy."""
    async with running_fleet(**SMALL) as fleet:
        declare(fleet, by_name, concurrency=1, rate_per_key="1/m", **HOUR)
        await start(fleet, "a")
        limited = [*map(str, range(30))]
        await seconds_to_handle(fleet, *limited)
        await trio.sleep(1)
        for key in ("busy", *limited):
            fleet.cluster.put(key)
        fleet.cluster.put("healthy")
        await trio.sleep(0.1)
        assert fleet.ended[-1].key == "healthy"


@pytest.mark.slow
async def test_a_backlog_beyond_the_limit_stops_only_its_partition(clock: MockClock) -> None:
    """The buffer stays bounded."""
    async with running_fleet(**SMALL, buffered_bytes_max=100 * SNOOZED_EVENT_BYTES) as fleet:
        declare(fleet, by_name, partitions=2, on_failure="block")
        (node,) = await start(fleet, "a")
        for _ in range(300):
            fleet.cluster.put("fails")
        full = partition_of("fails", 2)
        others = [key for key in map(str, range(20)) if partition_of(key, 2) != full]
        assert await seconds_to_handle(fleet, *others) < 1
        assert 100 <= node.service.works[0].partitions[full].unfinished <= 116


@pytest.mark.slow
async def test_an_outage_is_only_probed(clock: MockClock) -> None:
    """Few keys keep retrying. The probes find the healthy keys between the others."""
    async with running_fleet(**SMALL) as fleet:
        declare(fleet, by_name, concurrency=8, **HOUR)
        await start(fleet, "a")
        for number in range(200):
            fleet.cluster.put(f"fails {number}")
        await trio.sleep(10)
        attempts = Counter(run.key for run in fleet.begun)
        assert len(attempts) < 60
        assert sum(count > 3 for count in attempts.values()) == 8
        for number in range(130):
            fleet.cluster.put(f"healthy {number}" if number < 30 else f"fails again {number}")
        await trio.sleep(15)
        assert len(fleet.ended) == 30


@pytest.mark.slow
async def test_a_new_owner_reads_only_the_waiting_events(clock: MockClock) -> None:
    """It skips the part of the log that the former owner has folded."""
    async with running_fleet(**SMALL) as fleet:
        declare(fleet, by_name, partitions=1, on_failure="block")
        (node,) = await start(fleet, "a")
        for number in range(2):
            fleet.cluster.put(f"fails {number}")
            await seconds_to_handle(fleet, *map(str, range(100)))
        await node.stop()
        reads, read_events = [], node.port.read_events
        node.port.read_events = lambda *bounds: reads.append(bounds) or read_events(*bounds)
        fleet.begun.clear()
        await node.start()
        await seconds_to_handle(fleet, "healthy")
        assert {run.key for run in fleet.begun} == {"fails 0", "fails 1", "healthy"}
        assert len(reads) < 12


@pytest.mark.slow
async def test_snoozed_keys_do_not_prolong_an_outage(clock: MockClock) -> None:
    """The service is back, but a function that polls it has no success for a long time."""
    is_back, polled = trio.Event(), set()

    async def poll(context: HookContext) -> None:
        if not is_back.is_set():
            raise ConnectionError
        polled.add(context.key)
        raise Snooze("5m")

    async with running_fleet(**SMALL) as fleet:
        declare(fleet, poll, concurrency=8, **HOUR)
        await start(fleet, "a")
        for number in range(60):
            fleet.cluster.put(str(number))
        await trio.sleep(0.5)
        is_back.set()
        await trio.sleep(2)
        assert len(polled) == 60


@pytest.mark.parametrize(
    ("outcome", "took_ms", "slots"),
    [(Postponed(delay_ms=1), 5_000, 2), (FAILURE, 20, 2), (FAILURE, 5_000, 1)],
)
def test_only_slow_failures_leave_a_slot_free(outcome: Outcome, took_ms: int, slots: int) -> None:
    """A hook that polls keeps its whole concurrency."""
    work = one_partition(concurrency=2, on_failure="block")
    read(work, (1, "a"), (2, "b"))
    for now_ms in range(0, 4_000_000, 100_000):
        taken = take_all(work, now_ms)
        for items in taken:
            work.end(items, outcome, now_ms + took_ms, 0.0)
    assert len(taken) == slots


def test_slow_polls_leave_two_thirds_of_the_time_to_other_keys() -> None:
    """Taking turns would give the quick key a tenth of the only slot."""
    work, now_ms, spent_ms = one_partition(concurrency=1), 0, Counter[str]()
    read(work, (1, "polls"), (2, "quick"))
    revisions = count(3)
    while now_ms < 2_000:
        ((item,),) = take_all(work, now_ms)
        took_ms, outcome = (100, Postponed(delay_ms=1)) if item.key == "polls" else (10, DONE)
        now_ms += took_ms
        spent_ms[item.key] += took_ms
        work.end([item], outcome, now_ms, 0.0)
        work.finished.clear()
        if item.key == "quick":
            item.partition.settle(item.revision, [item.revision])
            read(work, (next(revisions), "quick"), now_ms=now_ms)
    assert 1_150 < spent_ms["quick"] < 1_450


@pytest.mark.parametrize(("events_per_ms", "retries"), [(0, 200), (1, 4)])
def test_failing_keys_leave_the_processor_to_busy_ones(events_per_ms: int, retries: int) -> None:
    """Slots are free all the time. This counts the retries of the second second."""
    work, times = one_partition(on_failure="block"), []
    read(work, (1, "fails"))
    for now_ms in range(0, 2_000, 5):
        work.scheduler.turns.count_started(5 * events_per_ms, now_ms)
        for items in take_all(work, now_ms):
            times.append(now_ms)
            work.end(items, Failed("planned", retry_in_ms=1), now_ms, 0.0)
    assert sum(each >= 1_000 for each in times) == retries


def test_keys_that_await_a_commit_stop_the_reader() -> None:
    """A batch that used the client holds its whole partition, so reading on would gain nothing."""
    work = one_partition(batch_max=2, concurrency=1)
    read(work, *((1 + number, str(number)) for number in range(LIMITS.handler_events_max)))
    (batch,) = take_all(work)
    work.end(batch, Succeeded((put("k", b""),), used_client=True), 0, 0.0)
    assert not take_all(work)
    assert not work.can_read(100)


def test_a_batch_is_chosen_among_few_keys() -> None:
    """Its cost does not grow with the keys whose snoozes have ended together."""
    work = one_partition(batch_max=2)
    for revision in range(1, 100):
        read(work, (revision, str(revision)))
        work.end(work.take(0), Postponed(delay_ms=10), 0, 0.0)
    work.wake(10)
    checked: list[object] = []
    batch = work.take(10, blocked=lambda item: bool(checked.append(item)))
    assert [item.revision for item in batch] == [1, 2]
    assert len(checked) < 2 * LIMITS.handler_events_max


def test_many_waits_end_in_several_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rest stay due, so the event loop is not blocked."""
    monkeypatch.setattr("hooks.execution.scheduling.scheduler._TIMERS_PER_TURN", 2)
    work = one_partition()
    read(work, (1, "a"), (2, "b"), (3, "c"))
    for items in take_all(work):
        work.end(items, Postponed(delay_ms=10), 0, 0.0)
    assert len(take_all(work, 10)) == 2
    assert work.due_ms(10) == 10
    assert len(take_all(work, 10)) == 1


def test_the_design_page_has_all_states_and_transitions() -> None:
    """Its diagram shows the reasons to wait as one state, and its table lists them."""
    page = (ROOT / "hooks/execution/scheduling/README.md").read_text()
    drawn = {*ItemState, KeyState.IDLE, KeyState.READY, KeyState.ACTIVE}
    names = {state: state.name if state in drawn else "waiting" for state in TRANSITIONS}
    edges = {(names[old], names[new]) for old, targets in TRANSITIONS.items() for new in targets}
    assert {*re.findall(r"(\w+) --> (\w+)", page)} == {(a, b) for a, b in edges if a != b}
    assert all(f"`{state.name}`" in page for state in KeyState if state not in drawn)
