"""The rules that delay or drop events: conditions, debounce, throttle, rate limits and batches."""

import pytest

from hooks.execution.events.states import HandlerHold
from hooks.execution.running.predecessors import is_done
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import HandlerProgress
from pubsub.group_reads import Assignment
from tests.hooks.execution.single_partition import (
    FAILURE,
    GROUP,
    LIMITS,
    MINE,
    one_partition,
    read,
    take,
    take_all,
)
from tests.hooks.workbench import definition, write_event
from tremula.effects import put
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind, Succeeded


def rows(progress: HandlerProgress) -> list[list[object]]:
    """Build and confirm a checkpoint of all progress, and return its rows."""
    checkpoint = progress.build(0, flush=True)
    assert checkpoint is not None
    progress.on_confirmed(0)
    return checkpoint.rows


# Conditions


def test_filtered_event_is_skipped() -> None:
    """An event whose condition is false never runs, is passed by the floor and is counted."""
    work = one_partition(filter='event.key == "a"')
    read(work, (1, "b"), (2, "a"), (3, "b"))
    assert take(work) == [2]
    assert rows(HandlerProgress(work, LIMITS, 0)) == [[0, 1, 3, [], False, 1, []]]
    assert work.metrics.filtered == 2


def test_condition_error_dead_letters_the_event() -> None:
    """An event whose condition fails becomes a dead letter without being run or retried."""
    work = one_partition(filter="data.no_such_field == 1", max_attempts=4)
    read(work, (1, "a"))
    ((item,),) = take_all(work)
    assert item.failure is not None
    assert (item.failure.kind, item.failure.final) == (FailureKind.FILTER, True)
    work.end([item], item.failure, 0, 0.0)
    ((*_, dead_letters),) = rows(HandlerProgress(work, LIMITS, 0))
    assert [letter[:2] for letter in dead_letters] == [[1, 1]]  # type: ignore[attr-defined]
    assert work.metrics.filter_failures == 1


def test_new_condition_unblocks_a_blocked_key() -> None:
    """With `on_failure = "block"`, a failing condition blocks the key until it is replaced."""
    work = one_partition(filter="data.no_such_field == 1", on_failure="block")
    read(work, (1, "a"), (2, "a"), (3, "b"))
    assert take(work) == [1, 3]
    assert take(work, 10_000) == [1, 3]
    fixed = definition(partitions=1, concurrency=9, filter='event.key == "a"', on_failure="block")
    work.update(fixed)
    assert take(work, 60_000) == [1], "the other key is no longer wanted"
    assert take(work, 60_000) == [2], "evaluated by the old condition"
    assert take(work, 120_000) == [2]
    assert rows(HandlerProgress(work, LIMITS, 0)) == [[0, 1, 3, [], False, 3, []]]


def test_final_failure_is_not_retried() -> None:
    """A final failure makes the event a dead letter at once, even if retries remain."""
    work = one_partition(max_attempts=6)
    read(work, (1, "a"))
    (items,) = take_all(work)
    work.end(items, Failed("no use", final=True), 0, 0.0)
    assert work.due_ms(0) is None
    assert rows(HandlerProgress(work, LIMITS, 0)) == [[0, 1, 1, [], False, 0, [[1, 1, "no use"]]]]


def test_skipped_events_are_reported_in_the_checkpoint() -> None:
    """A checkpoint lists skipped events as the eighth item of the partition's row."""
    work = one_partition(max_attempts=1, on_failure="skip")
    read(work, (1, "a"))
    (items,) = take_all(work)
    work.end(items, FAILURE, 0, 0.0)
    assert rows(HandlerProgress(work, LIMITS, 0)) == [
        [0, 1, 1, [], False, 1, [], [[1, 1, "planned"]]]
    ]
    assert work.metrics.skipped == 1


# Debounce and throttle


def test_debounce_waits_for_a_quiet_period_and_runs_the_newest() -> None:
    """Each event restarts its key's debounce timer, and the newest absorbs the older ones."""
    work = one_partition(debounce="100ms")
    read(work, (1, "a"), now_ms=0)
    read(work, (2, "a"), (3, "b"), now_ms=60)
    assert take(work, 159) == []
    assert work.due_ms(159) == 160
    ((first,), (second,)) = take_all(work, 160)
    assert (first.revision, first.coalesced) == (2, 1)
    assert (second.revision, second.coalesced) == (3, 0)
    assert work.metrics.coalesced == 1


def test_debounce_has_a_maximum_delay() -> None:
    """A key that keeps getting events runs at most `debounce_max` after the first one."""
    work = one_partition(debounce="100ms", debounce_max="250ms")
    for revision, now_ms in enumerate(range(0, 250, 50), 1):
        read(work, (revision, "a"), now_ms=now_ms)
        assert take(work, now_ms) == []
    assert take(work, 249) == []
    assert take(work, 250) == [5]


def test_a_floor_stays_below_a_held_event() -> None:
    """Checkpoints complete coalesced events but not the held one, which the next owner gets."""
    work = one_partition(debounce="100ms")
    progress = HandlerProgress(work, LIMITS, 0)
    read(work, (1, "a"), (2, "b"), (3, "a"))
    assert take(work) == []
    assert rows(progress) == [[0, 1, 1, [], False, 1, []]]
    read(work, (4, "b"), (5, "a"))
    assert take(work) == []
    work.assign([MINE._replace(releasing=True)], lambda _: ())
    assert rows(progress) == [[0, 1, 3, [], True, 2, []]]
    assert take_all(work, 1_000) == []

    successor = HandlerWork(work.definition, LIMITS, 1 << 20)
    successor.assign([Assignment(GROUP, 0, 2, 3, False)], lambda _: ())
    read(successor, (4, "b"), (5, "a"))
    assert take(successor, 100) == [4, 5]


def test_coalesced_event_does_not_run_after_a_pause() -> None:
    """When a pause drops a held event, the older event coalesced into it is not run separately."""
    work = one_partition(debounce="100ms")
    read(work, (1, "z"), (2, "a"), (3, "a"))
    work.assign([MINE._replace(paused=True)], lambda _: ())
    work.assign([MINE], lambda _: ())
    read(work, (1, "z"), (2, "a"), (3, "a"), (4, "a"), now_ms=200)
    assert take(work, 300) == [1, 4]


def test_an_event_that_has_started_is_not_coalesced() -> None:
    """An event that is running or awaiting a retry is not coalesced, but later events are."""
    work = one_partition(debounce="100ms", max_attempts=2)
    read(work, (1, "a"))
    (items,) = take_all(work, 100)
    read(work, (2, "a"), (3, "a"), now_ms=100)
    work.end(items, FAILURE, 100, 0.0)
    read(work, (4, "a"), now_ms=110)
    assert take(work, 150) == [1]
    assert take(work, 209) == []
    assert take(work, 210) == [4]


def test_event_whose_attempt_was_cancelled_is_not_coalesced() -> None:
    """An event whose attempt was cancelled restarts at once, neither throttled nor coalesced."""
    work = one_partition(throttle="1s")
    read(work, (1, "a"))
    (items,) = take_all(work)
    work.cancel(items)
    read(work, (2, "a"), (3, "a"), now_ms=10)
    assert take(work, 10) == [1]
    assert take(work, 1_010) == [3]


def test_partition_full_of_held_events_makes_progress() -> None:
    """A partition that is full of held events resumes reading once they become due and run."""
    work = one_partition(debounce="100ms")
    progress = HandlerProgress(work, LIMITS, 0)
    keys = [f"k{number % 7}" for number in range(40)]
    seen: list[int] = []
    for now_ms in range(0, 10_000, 50):
        work.unpark()
        if work.can_read(len(keys)):
            for revision in range(work.position + 1, min(len(keys), work.position + 8) + 1):
                work.offer(to_delivery(write_event(revision, keys[revision - 1])))
            work.advance(min(len(keys), work.position + 8))
        seen += take(work, now_ms)
        if progress.build(now_ms, flush=True):
            progress.on_confirmed(0)
    newest = {key: revision for revision, key in enumerate(keys, 1)}
    assert set(newest.values()) <= set(seen)
    assert work.partitions[0].floor == len(keys)


def test_new_owner_reads_the_oldest_event_despite_the_completion_limit() -> None:
    """The limit on completions above the floor never blocks the event that would raise it."""
    work = HandlerWork(definition(partitions=1), LIMITS, 1 << 20)
    work.assign([MINE], lambda _: range(2, 2 + LIMITS.completed_ahead_max))
    read(work, *((revision, f"k{revision}") for revision in range(1, 10)))
    assert take(work) == [1]
    assert rows(HandlerProgress(work, LIMITS, 0))[0][2] == 1 + LIMITS.completed_ahead_max


def test_throttle_starts_at_once_and_then_holds_the_newest() -> None:
    """Throttling starts a key once per interval, not counting retries, and delays no other key."""
    work = one_partition(throttle="1s")
    read(work, (1, "a"))
    assert take(work, 0) == [1]
    read(work, (2, "a"), (3, "a"), (4, "b"), now_ms=10)
    assert take(work, 10) == [4]
    assert work.due_ms(10) == 1_000
    assert take(work, 999) == []
    assert take(work, 1_000) == [3]
    assert (work.metrics.coalesced, work.metrics.throttled) == (1, 1)


# Rate limits and the circuit breaker


def test_rate_limited_key_does_not_delay_other_keys() -> None:
    """A key over its rate limit waits until the rate allows a start, while other keys proceed."""
    work = one_partition(rate_per_key="2/s")
    read(work, (1, "a"), (2, "a"), (3, "a"), (4, "b"))
    assert take(work, 0) == [1, 4]
    assert take(work, 0) == [2]
    assert take(work, 0) == []
    assert work.due_ms(0) == 500
    assert take(work, 499) == []
    assert take(work, 500) == [3]
    assert work.metrics.rate_limited == 1


def test_node_gets_its_share_of_a_rate_limit() -> None:
    """A node gets one initial start, and then a rate in proportion to the partitions it owns."""
    work = HandlerWork(definition(partitions=4, rate="8/s", concurrency=9), LIMITS, 1 << 20)
    work.assign([MINE, Assignment(GROUP, 1, 1, 0, False)], lambda _: ())
    keys = [f"k{number}" for number in range(200)]
    events = [(revision, key) for revision, key in enumerate(keys, 1)]
    work.can_read(8)
    for revision, key in events[:8]:
        work.offer(to_delivery(write_event(revision, key)))
    work.advance(8)
    started = [now_ms for now_ms in range(0, 600) for _ in take(work, now_ms)]
    assert started[:3] == [0, 250, 500]


def test_moving_a_partition_does_not_raise_the_rate() -> None:
    """A node earns no starts for the time during which it did not own a partition."""
    work = HandlerWork(definition(partitions=1, rate="1/s"), LIMITS, 1 << 20)
    work.assign([MINE], lambda _: ())
    read(work, (1, "a"), (2, "b"), (3, "c"))
    assert take(work, 0) == [1]
    work.lose_all()
    work.wake(60_000)
    work.assign([MINE._replace(token=2, floor=1)], lambda _: ())
    read(work, (2, "b"), (3, "c"), now_ms=60_000)
    assert take(work, 60_000) == []
    assert take(work, 61_000) == [2]


def test_an_open_breaker_starts_one_probe() -> None:
    """Consecutive failures open the breaker, attempts that were already running do not affect it,
    and only a successful probe closes it."""
    work = one_partition(breaker_failures=2, breaker_open="1s", max_attempts=1)
    read(work, *((revision, f"k{revision}") for revision in range(1, 6)))
    running = [work.take(0) for _ in range(3)]
    work.end(running[0], FAILURE, 0, 0.0)
    work.end(running[1], FAILURE, 0, 0.0)
    assert work.take(0) == ()
    assert (work.handler_hold(0), work.due_ms(0)) == (HandlerHold.BREAKER, 1_000)
    work.end(running[2], Succeeded(), 5, 0.0)
    assert work.take(999) == ()
    (probe,) = take_all(work, 1_000)
    work.cancel(probe)
    (probe,) = take_all(work, 1_001)
    work.end(probe, FAILURE, 1_100, 0.0)
    assert take_all(work, 2_099) == []
    assert len(take(work, 2_100)) == 1
    assert work.metrics.breaker_opened == 2


def fail_next(work: HandlerWork, now_ms: int, outcome: Failed = FAILURE) -> tuple[int, int]:
    """Fail the only attempt that may start. Return its revision and its number."""
    work.wake(now_ms)
    ((item,),) = take_all(work, now_ms)
    started = item.revision, item.attempt
    work.end([item], outcome, now_ms, 0.0)
    return started


@pytest.mark.parametrize("hold_ms", [None, 0])
def test_probes_use_no_attempts(hold_ms: int | None) -> None:
    """An outage of any length makes no dead letter once `breaker_failures` attempts have failed,
    even if each failure has also paused the handler."""
    work = one_partition(breaker_failures=2, breaker_open="1s", max_attempts=3)
    read(work, (1, "a"))
    outage = Failed("down", hold_handler_ms=hold_ms)
    numbers = [fail_next(work, minute * 60_000, outage)[1] for minute in range(10)]
    assert numbers == [1, 2, *[3] * 8]
    assert not work.finished


def test_a_bad_event_does_not_keep_the_breaker_open() -> None:
    """Probes take turns. After one succeeds, the bad event uses its remaining attempts."""
    work = one_partition(breaker_failures=1, breaker_open="1s", max_attempts=2)
    read(work, (1, "bad"))
    assert [fail_next(work, now_ms) for now_ms in (0, 60_000)] == [(1, 1), (1, 2)]
    read(work, (2, "good"), now_ms=60_001)
    work.wake(120_000)
    (probe,) = take_all(work, 120_000)
    work.end(probe, Succeeded(), 120_000, 0.0)
    assert fail_next(work, 120_000) == (1, 2)
    assert [(item.revision, item.error) for item in work.finished] == [(2, None), (1, "planned")]


@pytest.mark.parametrize(("status", "failed"), [(400, [1]), (422, [1]), (401, []), (500, [])])
def test_a_probe_counts_if_the_receiver_blames_its_event(status: int, failed: list[int]) -> None:
    """Otherwise the event behind it, which could close the breaker, would never be sent."""
    work = one_partition(breaker_failures=1, breaker_open="1s", max_attempts=3)
    read(work, (1, "a"), (2, "a"))
    for minute in range(3):
        fail_next(work, minute * 60_000, Failed("no", exchange=({"status": status}, b"")))
    assert [item.revision for item in work.finished] == failed


def test_a_probe_that_gives_up_is_final() -> None:
    """A handler can still reject an event while its breaker is open."""
    work = one_partition(breaker_failures=1, breaker_open="1s", max_attempts=6)
    read(work, (1, "a"))
    fail_next(work, 0)
    fail_next(work, 60_000, Failed("never", final=True))
    assert [item.error for item in work.finished] == ["never"]


# Batches


def test_batch_starts_when_full_or_after_its_wait() -> None:
    """A batch holds several keys in log order, and starts when it is full or its wait ends."""
    work = one_partition(batch_max=3, batch_wait="100ms")
    read(work, (1, "a"), (2, "b"), now_ms=0)
    assert take_all(work, 99) == []
    read(work, (3, "a"), (4, "b"), now_ms=99)
    (batch,) = take_all(work, 99)
    assert [item.revision for item in batch] == [1, 2, 3]
    work.end(batch, Succeeded(), 99, 0.0)
    assert take(work, 99) == []
    assert work.due_ms(99) == 199
    assert take(work, 199) == [4]
    assert (work.metrics.batches, work.metrics.batched) == (2, 4)


def test_batch_does_not_wait_when_the_partition_is_full() -> None:
    """A parked partition starts a partial batch at once, because it cannot read more events."""
    work = one_partition(batch_max=4, batch_wait="1m", max_attempts=10)
    work.buffer.waiting_max = 0  # it cannot read ahead
    read(work, (1, "a"), (2, "b"), (3, "c"), (4, "d"))
    (batch,) = take_all(work)
    work.end(batch[:1], FAILURE, 0, 0.0)
    read(work, *((revision, f"k{revision}") for revision in range(5, 9)))
    assert not work.partitions[0].reading
    (batch,) = take_all(work)
    assert [item.revision for item in batch] == [5]


def test_failed_batch_is_retried_one_by_one() -> None:
    """Each event of a failed batch gets all its attempts, so only the bad one is dead-lettered."""
    work = one_partition(batch_max=4, max_attempts=1)
    read(work, (1, "a"), (2, "a"), (3, "b"))
    (batch,) = take_all(work)
    work.end(batch, Failed("one of them", final=True), 0, 0.0)
    seen: list[int] = []
    while alone := take_all(work, 100 * len(seen) + 200):
        for items in alone:
            (item,) = items
            seen.append(item.revision)
            work.end(items, FAILURE if item.revision == 1 else Succeeded(), 0, 0.0)
    assert sorted(seen) == [1, 2, 3]
    assert seen.index(1) < seen.index(2)
    ((*_, completed, dead_letters),) = rows(HandlerProgress(work, LIMITS, 0))
    assert (completed, dead_letters) == (2, [[1, 1, "planned"]])


def test_batch_and_its_effects_share_one_checkpoint() -> None:
    """A batch is never split across checkpoints, and its effects are recorded under its newest
    event together with the other revisions."""
    work = one_partition(batch_max=2)
    progress = HandlerProgress(work, LIMITS, 0)
    large = Succeeded((put("x", bytes(700 * 1024)),))
    read(work, (1, "a"), (2, "b"), (3, "c"), (4, "d"))
    for batch in take_all(work):
        work.end(batch, large, 0, 0.0)
    for floor, others in ((2, [1]), (4, [3])):
        checkpoint = progress.build(0, flush=True)
        assert checkpoint is not None
        assert checkpoint.rows[0][2] == floor
        assert [unit[1:2] + unit[3:] for unit in checkpoint.effects] == [[floor, others]]
        progress.on_confirmed(0)


def test_cancelled_batch_is_released_as_a_whole() -> None:
    """A batch that is cancelled for a handover leaves all of its events to the next owner."""
    work = one_partition(batch_max=3)
    read(work, (1, "a"), (2, "a"), (3, "b"))
    (batch,) = take_all(work)
    work.assign([MINE._replace(releasing=True)], lambda _: ())
    work.cancel(batch)
    assert rows(HandlerProgress(work, LIMITS, 0)) == [[0, 1, 0, [], True, 0, []]]


# `after`, ordering and policy changes


def test_event_waiting_for_another_handler_blocks_only_its_key() -> None:
    """An event that waits for another handler is checked on every wake-up and counted once."""
    work = one_partition()
    read(work, (1, "a"), (2, "a"), (3, "b"))
    done: set[int] = set()
    for now_ms in range(3):
        work.wake(now_ms)
        assert [i.revision for i in work.take(now_ms, lambda i: i.key == "a")] in ([3], [])
    done.add(1)
    work.wake(9)
    assert [i.revision for i in work.take(9, lambda i: i.revision not in done)] == [1]
    assert work.metrics.held_by_after == 1


def test_order_by_handler_runs_events_serially() -> None:
    """With `order_by = "handler"` events run one at a time, and a new ordering takes effect only
    after the running attempt ends."""
    work = one_partition(order_by="handler", concurrency=1)
    read(work, (1, "a"), (2, "b"), (3, "c"))
    (items,) = take_all(work)
    assert work.take(0) == ()
    work.update(definition(partitions=1, concurrency=9))
    work.unpark()
    assert not work.can_read(3)
    work.end(items, Succeeded(), 0, 0.0)
    work.unpark()
    read(work, (2, "b"), (3, "c"))
    assert len(take_all(work)) == 2


def test_removing_debounce_releases_held_events() -> None:
    """A held event starts at once when a policy without debounce takes effect."""
    work = one_partition(debounce="1m")
    read(work, (1, "a"))
    assert take(work) == []
    work.update(definition(partitions=1, concurrency=9))
    assert take(work) == [1]


@pytest.mark.parametrize("paused", [True, False])
def test_is_done_is_true_for_handled_and_filtered_events(paused: bool) -> None:
    """Handled and filtered events are done, while pending, dropped and unread events are not."""
    work = one_partition(filter='event.key != "x"')
    read(work, (1, "a"), (2, "x"), (3, "b"))
    items = work.take(0)
    work.end(items, Succeeded(), 0, 0.0)
    if paused:
        work.assign([MINE._replace(paused=True)], lambda _: ())
    known = [is_done(work, to_delivery(write_event(revision, "k"))) for revision in range(1, 5)]
    assert known == [True, True, False, False]
    work.lose_all()
    assert is_done(work, to_delivery(write_event(1, "k"))) is None
