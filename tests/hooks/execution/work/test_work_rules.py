"""Individual rules of the hook service's pure logic: `HandlerWork` and `HandlerProgress`."""

import pytest

from hooks.execution.events.partition import Item
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import HandlerProgress
from hooks.limits import HookLimits
from pubsub.group_reads import Assignment
from tests.hooks.workbench import TIGHT_LIMITS, definition, write_event
from tremula.effects import put, txn
from tremula.limits.events import CHECKPOINT_STEPS_MAX
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.outcomes import Failed, Succeeded

GROUP = "hook.h"
LIMITS = TIGHT_LIMITS
FAILURE = Failed("planned")


def one_partition(**keys: object) -> HandlerWork:
    """Return the work of a handler that owns its only partition from the start of the log."""
    work = HandlerWork(definition(pattern="orders.*", partitions=1, **keys), LIMITS, 1 << 20)
    work.assign([Assignment(GROUP, 0, 1, 0, False)], lambda _: ())
    return work


def offer(work: HandlerWork, *events: tuple[int, str]) -> None:
    """Offer events, given as (revision, key) pairs."""
    assert work.can_read(events[-1][0])
    for revision, key in events:
        work.offer(to_delivery(write_event(revision, key)))
    work.advance(events[-1][0])


def take(work: HandlerWork) -> Item | None:
    """Take the next event that can start, if there is one."""
    items = work.take(0)
    return items[0] if items else None


def test_reading_ahead_of_a_stuck_event_is_bounded() -> None:
    """A stuck event stops its partition after `completed_ahead_max` completions above the floor."""
    work = one_partition(concurrency=2)
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "stuck"))
    stuck = take(work)
    assert stuck is not None
    revision = 1
    while work.can_read(1_000):
        revision += 1
        offer(work, (revision, f"k{revision}"))
        if item := take(work):
            work.end([item], Succeeded(), 0, 0.0)
        if progress.build(0, flush=True):
            progress.on_confirmed(0)
    (partition,) = work.partitions.values()
    assert len(partition.completed_above) == LIMITS.completed_ahead_max
    assert partition.floor == 0
    work.end([stuck], Succeeded(), 0, 0.0)
    assert progress.build(0, flush=True)
    progress.on_confirmed(0)
    work.unpark()
    assert partition.floor == revision - 1, "the last one was not accepted"
    assert partition.completed_above == {}
    assert work.can_read(revision)


@pytest.mark.parametrize("stop", ["fail", "cancel"])
def test_retry_does_not_delay_releasing_a_partition(stop: str) -> None:
    """A failed or cancelled event goes to the next owner, even if its retries are unlimited."""
    work = one_partition(on_failure="block")
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "k"), (2, "k"), (3, "l"))
    first, other = take(work), take(work)
    assert first is not None
    assert other is not None
    work.assign([Assignment(GROUP, 0, 1, 0, True)], lambda _: ())
    work.end([other], Succeeded(), 0, 0.0)
    assert progress.build(0) is None, "one is still running"
    if stop == "fail":
        work.end([first], FAILURE, 0, 0.0)
    else:
        work.cancel([first])
    assert take(work) is None
    checkpoint = progress.build(0)
    assert checkpoint is not None
    assert checkpoint.rows == [[0, 1, 0, [3], True, 1, []]]


def test_a_paused_group_starts_nothing_new() -> None:
    """A paused group finishes and records running attempts, and rereads the rest on resuming."""
    work = one_partition()
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "k"), (2, "k"), (3, "l"))
    first = take(work)
    assert first is not None
    work.assign([Assignment(GROUP, 0, 1, 0, False, True)], lambda _: ())
    work.end([first], Succeeded(), 0, 0.0)
    work.unpark()
    assert take(work) is None
    assert not work.can_read(3)
    checkpoint = progress.build(0, flush=True)
    assert checkpoint is not None
    assert checkpoint.rows == [[0, 1, 1, [], False, 1, []]]
    progress.on_confirmed(0)
    assert progress.build(0, flush=True) is None, "nothing is sent again and again"

    work.assign([Assignment(GROUP, 0, 1, 0, False)], lambda _: ())
    offer(work, (2, "k"), (3, "l"))
    again = take(work)
    assert again is not None
    assert again.revision == 2


def test_a_checkpoint_is_due_by_count_or_by_time() -> None:
    """A checkpoint is due after enough completions, or `checkpoint_ms` after the first one."""
    work = one_partition(concurrency=8)
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, *((revision, f"k{revision}") for revision in range(1, 5)))
    items = [item for _ in range(4) if (item := take(work))]
    assert progress.due_ms(100) == LIMITS.floor_checkpoint_ms
    work.end([items[0]], Succeeded(), 100, 0.0)
    assert progress.due_ms(100) == 100 + LIMITS.checkpoint_ms
    assert progress.build(100 + LIMITS.checkpoint_ms - 1) is None
    for item in items[1:3]:
        work.end([item], Succeeded(), 110, 0.0)
    assert progress.due_ms(110) == 110
    assert progress.build(110) is not None
    assert progress.build(110) is None, "one at a time"


@pytest.mark.parametrize("has_waiter", [True, False])
def test_a_delayed_checkpoint_becomes_due_when_it_is_awaited(has_waiter: bool) -> None:
    """A client begins to wait for a finished event, or a later event has effects."""
    work = one_partition(concurrency=8)
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "a"), (2, "b"))
    work.end(work.take(100), Succeeded(), 100, 0.0)
    assert progress.due_ms(100) == 100 + LIMITS.checkpoint_ms
    if has_waiter:
        assert progress.expedite(1)
        assert not progress.expedite(1)
    else:
        work.end(work.take(100), Succeeded((put("k", b""),)), 100, 0.0)
    assert progress.due_ms(100) == 100
    assert progress.build(100) is not None


def test_large_effects_are_spread_over_checkpoints() -> None:
    """A checkpoint stays within its byte limit, and its floor passes only its own events."""
    work = one_partition(concurrency=8)
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "a"), (2, "b"), (3, "c"))
    large = Succeeded((put("x", bytes(400 * 1024)),))
    for item in [item for _ in range(3) if (item := take(work))]:
        work.end([item], large, 0, 0.0)
    first = progress.build(0, flush=True)
    assert first is not None
    assert [len(first.effects), first.rows[0][2]] == [2, 2]
    progress.on_confirmed(0)
    second = progress.build(0, flush=True)
    assert second is not None
    assert [len(second.effects), second.rows[0][2]] == [1, 3]


def test_bytes_in_flight_are_bounded() -> None:
    """Reading stops at the byte limit, but the first event is always accepted."""
    work = HandlerWork(definition(pattern="orders.*", partitions=1), LIMITS, 1_000)
    work.assign([Assignment(GROUP, 0, 1, 0, False)], lambda _: ())
    assert work.can_read(2)
    work.offer(to_delivery(write_event(1, "a", bytes(5_000))))
    work.offer(to_delivery(write_event(2, "b")))
    work.advance(2)
    assert not work.can_read(2)
    item = take(work)
    assert item is not None
    work.end([item], Succeeded(), 0, 0.0)
    work.unpark()
    offer(work, (2, "b"))
    assert take(work) is not None


def test_checkpoint_has_a_bounded_number_of_steps() -> None:
    """Effects over the step limit wait for the next checkpoint, as each is applied in one go."""
    work = one_partition(concurrency=2)
    progress = HandlerProgress(work, LIMITS, 0)
    half = tuple(put("k", b"") for _ in range(CHECKPOINT_STEPS_MAX // 2 + 1))
    offer(work, (1, "a"), (2, "b"))
    for _ in range(2):
        item = take(work)
        assert item is not None
        work.end([item], Succeeded(effects=half), 0, 0.0)
    sent = []
    while checkpoint := progress.build(0, flush=True):
        sent.append([item.revision for item in checkpoint.items])
        progress.on_confirmed(0)
    assert sent == [[1], [2]]


def test_a_batch_with_many_steps_is_not_split() -> None:
    """The checkpoint with a batch's effects must complete all of its events."""
    work = one_partition(batch_max=2)
    offer(work, (1, "a"), (2, "a"))
    effects = (put("k", b""),) * (CHECKPOINT_STEPS_MAX + 1)
    work.end(work.take(0), Succeeded(effects=effects), 0, 0.0)
    checkpoint = HandlerProgress(work, LIMITS, 0).build(0, flush=True)
    assert checkpoint is not None
    assert [item.revision for item in checkpoint.items] == [2, 1]


def test_a_checkpoint_that_is_too_costly_is_sent_in_halves() -> None:
    """No event is lost."""
    work = one_partition(concurrency=2)
    progress = HandlerProgress(work, LIMITS, 0)
    offer(work, (1, "a"), (2, "b"))
    for _ in range(2):
        work.end(work.take(0), Succeeded(effects=(put("k", b""),)), 0, 0.0)
    progress.build(0, flush=True)
    progress.halve()
    progress.on_refused()
    for revision in (1, 2):
        checkpoint = progress.build(0, flush=True)
        assert checkpoint is not None
        assert [item.revision for item in checkpoint.items] == [revision]
        progress.on_confirmed(0)


def test_a_huge_transaction_fails_the_attempt() -> None:
    """A transaction is one effect, but each of its items is a step."""
    limits = HookLimits()
    huge = txn([], [put("k", b"")] * limits.effect_steps_max)
    outcome = within_limits(Succeeded((huge,)), limits)
    assert isinstance(outcome, Failed)
    assert "effect_steps_max" in outcome.error
