"""The arithmetic of `async_concurrency`, and which limit wins."""

import pytest

from tremula.client.api.jobs.options import DefaultConcurrency
from tremula.client.api.jobs.work.async_slots import AsyncLimit, AsyncSlots, async_concurrency
from tremula.groups.lease import LeasedJobs
from tremula.jobs.definition import Policy
from tremula.runtime.project import HAS_DATABASE

WITH_ORM = {HAS_DATABASE: "true"}
EXPLICIT = {"TREMULA_ASYNC_CONCURRENCY": "7"}


@pytest.mark.parametrize(
    ("concurrency", "environment", "expected"),
    [
        (DefaultConcurrency(2), {}, 100),
        (DefaultConcurrency(2), WITH_ORM, 16),
        (2, {}, None),
        (50, WITH_ORM, None),
        (2, WITH_ORM | EXPLICIT, 7),
        (20, EXPLICIT, 7),
    ],
)
def test_the_explicit_limit_wins(
    concurrency: int, environment: dict[str, str], expected: int | None
) -> None:
    """If both are explicit, each kind of job has its own."""
    assert async_concurrency(concurrency, environment) == expected


@pytest.mark.parametrize(("environment", "expected"), [({}, [15, 1, 0]), (EXPLICIT, [6, 6, 6])])
def test_queues_share_the_default_for_the_orm(
    environment: dict[str, str], expected: list[int]
) -> None:
    """Each keeps its own slot, so that none starves. An explicit limit is for each queue."""
    jobs_max = async_concurrency(DefaultConcurrency(1), WITH_ORM | environment)
    assert jobs_max is not None
    queues: list[AsyncSlots] = []
    for _ in expected:
        slots = AsyncSlots(1, queues)
        queues.append(slots)
        slots.set_limit(AsyncLimit(jobs_max, {None: True}))
        for number in range(jobs_max - 1):
            if number <= slots.extra_jobs:
                slots.start(number, keeps_slot=False)
    assert [each.extra_jobs for each in queues] == expected


def slots_with(started: int, **is_async: bool) -> AsyncSlots:
    slots = AsyncSlots(2)
    slots.set_limit(AsyncLimit(10, {**is_async, None: False}))
    for number in range(started):
        slots.start(number, keeps_slot=False)
    return slots


def test_a_mixed_queue_claims_only_for_free_slots() -> None:
    """The last async jobs below the limit fill the slots, and free them as they end."""
    assert slots_with(3, a=True, b=False).extra_leases == 3
    slots = slots_with(10, a=True, b=False)
    assert (slots.extra_jobs, slots.extra_leases) == (8, 8)
    assert slots.is_full("a")
    assert not slots.is_full("b")
    assert [slots.end(number) for number in range(3)] == [True, True, False]
    assert slots.extra_jobs == 7


def test_an_async_queue_claims_ahead_until_a_job_keeps_its_slot() -> None:
    """It never claims beyond the limit."""
    assert slots_with(7, a=True).extra_leases == 8
    slots = slots_with(3, a=True)
    assert (slots.extra_jobs, slots.extra_leases) == (3, 6)
    slots.start("once", keeps_slot=True)
    assert (slots.extra_jobs, slots.extra_leases) == (3, 3)
    assert slots.end("once")


def test_an_async_queue_claims_no_more_than_a_lower_limit() -> None:
    """The other slots remain only for sync functions."""
    slots = AsyncSlots(64)
    slots.set_limit(AsyncLimit(4, {"a": True}))
    assert slots.usable_slots == 4
    slots.set_limit(AsyncLimit(4, {"a": True, "b": False}))
    assert slots.usable_slots == 64


def test_running_jobs_fill_the_slots_when_the_limit_is_removed() -> None:
    """A reload can do that."""
    slots = slots_with(5, a=True)
    slots.set_limit(None)
    assert (slots.extra_jobs, slots.extra_leases) == (0, 0)
    assert slots.end(0)


def test_a_function_keeps_its_lower_limit() -> None:
    """Sync functions are not capped."""
    policies = {"a": Policy(), "b": Policy(concurrency=3), "c": Policy()}
    limited = slots_with(0, a=True, b=True, c=False).limit_functions(policies)
    assert [each.concurrency for each in limited.values()] == [10, 3, None]


def test_extra_leases_do_not_increase_the_prefetching() -> None:
    """Prefetched jobs may be sync ones, for which there are only the slots."""
    leased: LeasedJobs[None] = LeasedJobs(2, lease_s=30)
    leased.extra_leases = 50
    leased.take(1, 0, range(51), 0)
    leased.record_run_time(1.0)
    assert leased.should_fetch
    assert leased.fetch_size(0) == 1
    leased.take(2, 0, [51], 0)
    assert not leased.should_fetch
