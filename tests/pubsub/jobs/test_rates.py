"""Rate limits by tenant or key."""

from random import Random
from typing import Any

import pytest

from pubsub.jobs import changes
from tests.pubsub.jobs.mail_queue import Queue

RATE: dict[str, Any] = {"rate_jobs": 2, "rate_ms": 1_000}


def test_each_tenant_has_its_own_rate() -> None:
    """Tenants take turns, and jobs beyond the rate are held before any claim reads them."""
    queue = Queue()
    a, b = ([queue.submit(tenant=tenant, **RATE) for _ in range(4)] for tenant in "ab")
    assert list(map(queue.state, a)) == ["ready", "ready", "held", "held"]
    assert queue.run(9) == [a[0], b[0], a[1], b[1]]
    queue.later(499)
    assert queue.run(9) == []
    queue.later(1)
    assert queue.run(9) == [a[2], b[2]]


def test_the_rate_counts_starts() -> None:
    """Time without a worker saves up no more than one burst, and a retry needs a token too."""
    queue = Queue(backoff_ms=[])
    jobs = [queue.submit(tenant=str(number), rate_key="api", **RATE) for number in range(6)]
    for _ in range(5):
        queue.later(1_000)
    assert queue.claim(9) == jobs[:2]
    queue.settle(jobs[0], "nack")
    assert queue.claim(9) == []
    queue.later(500)
    assert queue.claim(9) == jobs[:1]


def test_the_highest_priority_gets_the_next_token() -> None:
    """It passes admitted and held jobs, also if it gets that priority later."""
    queue = Queue()
    jobs = [queue.submit(**RATE) for _ in range(4)]
    urgent = queue.submit(priority="high", **RATE)
    assert queue.run(9) == [urgent, jobs[0]]
    queue.driver.do("job.change", "mail", [jobs[3]], {"priority": "high"})
    queue.later(500)
    assert queue.run(9) == [jobs[3]]


def test_a_held_job_stays_first_for_its_key() -> None:
    """A later job without a rate waits for it."""
    queue = Queue()
    jobs = [*(queue.submit(key="k", **RATE) for _ in range(3)), queue.submit(key="k")]
    assert queue.run(9) + queue.run(9) + queue.run(9) == jobs[:2]
    queue.later(500)
    assert queue.run(9) + queue.run(9) == jobs[2:]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_no_mix_of_options_exceeds_the_rate_or_strands_a_job(seed: int) -> None:
    """In the end no row and no timer is left."""
    random, queue = Random(seed), Queue(keep_ms=0, max_attempts=99, backoff_ms=[0, 300])
    choices: dict[str, Any] = {
        "key": "ab", "concurrency_key": "cd", "tenant": "xy", "priority": (1, -1),
        "delay_ms": (700,), "expires_ms": (900,), "deadline_ms": (2_000,),
    }  # fmt: skip
    jobs: list[int] = []
    running: list[int] = []
    starts: list[int] = []
    for number in range(300):
        if number < 60:
            options = {n: random.choice(v) for n, v in choices.items() if random.random() < 0.3}
            jobs.append(queue.submit(rate_key="r", **RATE, **options))
            change = random.choice(({"priority": 2}, {"delay_ms": 0}, {"delay_ms": 400}))
            queue.driver.do("job.change", "mail", [random.choice(jobs)], change)
        if random.random() < 0.05:
            queue.driver.do("job.cancel", "mail", [random.choice(jobs)])
        claimed = queue.claim(random.choice((1, 9))) if random.random() < 0.7 else []
        starts += [queue.driver.wall_ms] * len(claimed)
        running += claimed
        if running and random.random() < 0.7:
            queue.settle(running.pop(), random.choice(("ack", "ack", "nack")))
        queue.later(random.choice((0, 100, 1_000)))
    for first, start_ms in enumerate(starts):
        for count, end_ms in enumerate(starts[first:], 1):
            assert count <= 2 + (end_ms - start_ms) // 500
    rows = queue.driver.rows()
    assert rows["jobs"] == rows["job_rates"] == rows["job_buckets"] == rows["job_deadlines"] == []
    assert changes.next_due(queue.driver.connection) is None
