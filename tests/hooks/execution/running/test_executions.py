"""Tests for the `hooks.hook.executed` events of handlers with `report_executions`."""

from collections import Counter
from typing import Any

import pytest
from trio.testing import MockClock

from hooks.execution.work.progress import HandlerProgress
from tests.harness.waiting import until
from tests.hooks.execution.single_partition import FAILURE, one_partition, read, take_all
from tests.hooks.fleet import Fleet, returns_immediately, running_fleet, takes_10_ms
from tests.hooks.workbench import TIGHT_LIMITS, definition, write_event
from tremula.effects import put
from tremula.events.publisher import payload
from tremula.limits.events import EXECUTED_MAX
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, Succeeded

EXECUTED = "hooks.hook.executed"


def executions(fleet: Fleet) -> list[dict[str, Any]]:
    """Return the payloads of the `hooks.hook.executed` events, in order."""
    events = fleet.cluster.read(1, 100_000, 1 << 30)
    return [payload(event) for event in events if event.topic == EXECUTED]


def written(progress: HandlerProgress) -> list[list[Any]]:
    """Return the items after the first seven in each row of a checkpoint."""
    checkpoint = progress.build(0, flush=True)
    assert checkpoint is not None
    return [row[7:] for row in checkpoint.rows]


def test_executions_are_recorded_in_the_checkpoint() -> None:
    """Successes are the row's ninth item. Failed and filtered events are left out."""
    work = one_partition(report_executions=True, max_attempts=2, filter='event.key != "no"')
    read(work, (1, "a"), (2, "b"), (3, "no"))
    (first,), (second,) = take_all(work)
    work.end([first], Failed("no use", final=True), 0, 0.0, 10)
    work.end([second], FAILURE, 0, 0.0, 20)
    ((again,),) = take_all(work, 1_000)
    work.end([again], Succeeded(), 1_000, 0.0, 30)
    assert written(HandlerProgress(work, TIGHT_LIMITS, 0)) == [[[], [[2, 2, 30, 1]]]]


def test_nothing_is_reported_unless_enabled() -> None:
    """Reporting is off by default, and turning it off applies to attempts that are already
    running."""
    for keys, later in ({}, {}), ({"report_executions": True}, {"report_executions": False}):
        work = one_partition(**keys)
        read(work, (1, "a"))
        (items,) = take_all(work)
        work.update(definition(partitions=1, **later))
        work.end(items, Succeeded(), 0, 0.0, 10)
        assert written(HandlerProgress(work, TIGHT_LIMITS, 0)) == [[]]


def test_a_batch_is_reported_once_under_its_newest_event() -> None:
    """The report has the batch size. Events superseded by a newer one are not reported."""
    work = one_partition(report_executions=True, batch_max=3)
    read(work, (1, "a"), (2, "a"), (3, "b"))
    (batch,) = take_all(work)
    work.end(batch, Succeeded(), 0, 0.0, 7)
    assert written(HandlerProgress(work, TIGHT_LIMITS, 0)) == [[[], [[3, 1, 7, 3]]]]
    work = one_partition(report_executions=True, debounce="100ms")
    read(work, (1, "a"), (2, "a"))
    (items,) = take_all(work, 100)
    work.end(items, Succeeded(), 100, 0.0, 7)
    assert written(HandlerProgress(work, TIGHT_LIMITS, 0)) == [[[], [[2, 1, 7, 1]]]]


def test_executions_per_checkpoint_are_bounded() -> None:
    """The remainder waits for the next checkpoint."""
    work = one_partition(report_executions=True)
    (partition,) = work.partitions.values()
    for revision in range(1, EXECUTED_MAX + 3):
        item = partition.add(to_delivery(write_event(revision, "a")), "a")
        partition.finish(item)
        item.took_ms = 1
        work.finished.append(item)
    work.advance(EXECUTED_MAX + 2)
    progress = HandlerProgress(work, TIGHT_LIMITS, 0)
    for count in (EXECUTED_MAX, 2):
        checkpoint = progress.build(0, flush=True)
        assert checkpoint is not None
        assert len(checkpoint.items) == count
        progress.on_confirmed(0)


@pytest.mark.slow
async def test_each_execution_is_reported_once_despite_node_failures(clock: MockClock) -> None:
    """Attempts are repeated after a node dies, but each success is logged once.

    Failed events and events about handlers are not reported.
    """

    async def fails_for_some(context: HookContext) -> object:
        await takes_10_ms(context)
        if context.key == "bad":
            raise ValueError("bad")
        if context.key == "refused":
            return [put("x", b"", expected_revision=9)]
        return [put(f"seen/{context.key}", b"")] if (context.key or "").startswith("k") else None

    async with running_fleet() as fleet:
        fleet.add_handler(
            "h", fails_for_some, pattern="hooks.>", report_executions=True, max_attempts=2
        )
        fleet.add_handler("silent", returns_immediately, pattern="hooks.>")
        a, _, _ = await fleet.start("a", "b", "c")
        await until(lambda: a.service.works[0].partitions)
        keys = ("bad", "refused", *(f"k{number}" for number in range(30)))
        for key in keys:
            fleet.cluster.put(key)
        await until(lambda: len(fleet.ended) > 8)
        await a.kill()
        await until(lambda: fleet.cluster.describe_group("h")["floor"] == fleet.cluster.revision)
        events = {event.revision: event for event in fleet.cluster.read(1, 100_000, 1 << 30)}
        found = executions(fleet)
        expected = {
            revision
            for revision, event in events.items()
            if event.topic == "hooks.kv.write_committed" and event.key not in ("bad", "refused")
        }
        assert Counter(row["revision"] for row in found) == dict.fromkeys(expected, 1)
        assert len(expected) == 60
        handled = {run.revision for run in fleet.ended if run.handler == "h"}
        assert handled > {r for r, event in events.items() if event.topic == EXECUTED}
        assert {row["handler"] for row in found} == {"h"}
        for row in found:
            event = events[row["revision"]]
            assert (row["topic"], row["key"], row["events"]) == (event.topic, event.key, 1)
            assert row["node"] in ("a", "b", "c")
            assert (row["attempts"], row["duration_ms"]) in ((1, 9), (1, 10), (1, 11))
