"""How the state machine lets jobs that compete for a key take turns."""

from random import Random
from typing import Any

import pytest

from pubsub.jobs import changes, listing
from tests.harness.entries import Driver
from tremula import submit
from tremula.values.read_sets import CHECK, reservation_ms

TURN_MS = reservation_ms(0)
WRITE = ["put", ["total", b"1"]]
STALE = [CHECK, [[["total", b"stale"]], TURN_MS]]
CURRENT = [CHECK, [[["total", b"1"]], TURN_MS]]


class Worker(Driver):
    """A state machine whose jobs the test fetches and settles."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.do("put", "total", b"1")
        self.leases: dict[int, tuple[str, int]] = {}

    def lose(self, count: int, *effects: Any, queue: str = "q", **options: Any) -> list[int]:
        """Submit jobs, and let each of them conflict once."""
        for _ in range(count):
            self.do("job.submit", *submit(queue, "add", **options).arguments)
        self.do("group.join", f"job.{queue}", "w", 60_000)
        jobs = self.fetch(queue)
        for job_id in jobs:
            assert self.settle(job_id, *effects or (STALE, WRITE))
        return jobs

    def fetch(self, queue: str = "q") -> list[int]:
        token, _, leased = self.do("group.fetch", f"job.{queue}", "w", 100, 1 << 20)
        assert all(attempt == 1 for _, attempt in leased)
        self.leases |= {job_id: (f"job.{queue}", token) for job_id, _ in leased}
        return [job_id for job_id, _ in leased]

    def settle(self, job_id: int, *effects: Any, verdict: Any = ("ack", None)) -> Any:
        group, token = self.leases[job_id]
        units = [[job_id, effects]] if effects else []
        return self.do("group.settle", group, "w", [[job_id, token, *verdict]], units)

    def wait(self, duration_ms: int) -> None:
        self.wall_ms += duration_ms
        self.elapsed_ms += duration_ms
        self.do("job.due", self.wall_ms)


def test_losers_run_one_at_a_time_and_oldest_first() -> None:
    """No attempt is used, and nothing remains."""
    worker = Worker()
    for job_id in worker.lose(5):
        assert worker.fetch() == [job_id]
        assert worker.settle(job_id, CURRENT, WRITE) == []
    assert not worker.connection.execute("SELECT * FROM conflict_queues").fetchall()


@pytest.mark.parametrize("version", [15, 16])
def test_tenants_take_turns(version: int) -> None:
    """Within a tenant, the oldest goes first. Jobs without one count as a further tenant."""
    worker = Worker(version=version)
    tenants = {}
    for tenant in ["large"] * 6 + ["small", None] * 2:
        tenants[worker.do("job.submit", *submit("q", "add", tenant=tenant).arguments)[0]] = tenant
    worker.do("group.join", "job.q", "w", 60_000)
    for job_id in sorted(worker.fetch()):
        assert worker.settle(job_id, STALE, WRITE)
    order = []
    while jobs := worker.fetch():
        order += jobs
        assert worker.settle(*jobs, CURRENT, WRITE) == []
    assert sorted(order, key=lambda each: str(tenants[each])) == sorted(
        tenants, key=lambda each: str(tenants[each])
    )
    assert len({tenants[each] for each in order[3:6]}) == (3 if version == 16 else 1)


@pytest.mark.parametrize("seed", range(30))
def test_no_tenant_is_left_without_a_turn(seed: int) -> None:
    """Runs overlap, lose, end without a write, and are cancelled. All jobs end."""
    random, worker, running = Random(seed), Worker(), list[int]()
    worker.do("queue.define", "q")
    worker.do("group.join", "job.q", "w", 600_000)
    for step in range(2_000):
        if step < 150 and random.random() < 0.3:
            tenant = random.choice([None, "a", "b", "c"])
            worker.do("job.submit", *submit("q", "add", tenant=tenant).arguments)
        running += worker.fetch()
        members = worker.connection.execute("SELECT job FROM conflict_queues").fetchall()
        if step > 150 and not (running or members):
            break
        if running and random.random() < 0.8:
            effects = random.choice([(STALE, WRITE), (CURRENT, WRITE), (CURRENT, WRITE), ()])
            worker.settle(running.pop(random.randrange(len(running))), *effects)
        elif (
            members and random.random() < 0.1 and (job := random.choice(members)[0]) not in running
        ):
            worker.do("job.cancel", "q", [job])
        else:
            worker.wait(random.choice([1, 10, 100]))
    assert not members


@pytest.mark.parametrize("version", [14, 15])
def test_a_waiting_loser_is_scheduled(version: int) -> None:
    """It has a due time, and can be started at once."""
    worker = Worker(version=version)
    first, second, third = worker.lose(3)
    found: Any = listing.listing(worker.connection, "q", {"state": "scheduled"})
    assert [job["id"] for job in found] == [second, third]
    assert all(job["due_ms"] and job["held_by"] is None for job in found)
    assert found[0].get("waits_for") == ("conflict" if version == 15 else None)
    assert worker.do("job.retry", "q", [third]) == 1
    assert worker.fetch() == [first, third]
    assert "waits_for" not in listing.show(worker.connection, "q", third)


@pytest.mark.parametrize(("version", "effects"), [(15, [STALE]), (14, [STALE, WRITE])])
def test_readers_and_older_entries_take_no_turns(version: int, effects: Any) -> None:
    """All of them run again."""
    worker = Worker(version=version)
    jobs = worker.lose(3, *effects)
    worker.wait(100)
    assert worker.fetch() == jobs


@pytest.mark.parametrize(
    "verdict", [("ack", None), ("nack", [9_000, "no"]), ("dead", "no"), ("later", 9_000)]
)
def test_a_turn_without_a_write_passes_to_two(verdict: Any) -> None:
    """Its reservation ends too."""
    worker = Worker()
    jobs = worker.lose(5)
    worker.settle(*worker.fetch(), verdict=verdict)
    assert worker.fetch() == jobs[1:3]
    assert worker.settle(jobs[1], CURRENT, WRITE) == []
    assert worker.fetch() == []


def test_a_turn_is_extended_while_it_finds_no_worker() -> None:
    """When it expires, it passes the jobs that were cancelled or moved meanwhile."""
    worker = Worker()
    first, cancelled, moved, following, _ = worker.lose(5)
    assert worker.do("job.cancel", "q", [cancelled]) == 1
    worker.do("queue.define", "other")
    assert worker.do("job.move", "q", [moved], "other") == 1
    worker.wait(TURN_MS)
    assert changes.next_due(worker.connection) == worker.wall_ms + 2 * TURN_MS
    assert worker.fetch() == [first]
    worker.wait(TURN_MS)
    assert worker.fetch() == [following]


@pytest.mark.parametrize("is_committed", [True, False])
def test_another_queue_waits_only_for_the_reservation(is_committed: bool) -> None:
    """So a queue without workers does not stop it."""
    worker = Worker()
    worker.lose(3)
    jobs = worker.lose(3, queue="other")
    assert worker.fetch("other") == []
    if is_committed:
        worker.settle(*worker.fetch(), CURRENT, WRITE)
    else:
        worker.wait(TURN_MS)
    assert worker.fetch("other") == jobs[:1]


def test_a_job_that_cannot_commit_loses_its_turn() -> None:
    """It has had three protected runs."""
    worker = Worker()
    first, second, _ = worker.lose(3)
    for run_ms in (0, 0, TURN_MS):
        worker.wait(100)
        assert worker.fetch() == [first]
        worker.elapsed_ms += run_ms
        worker.settle(first, STALE, WRITE)
    assert worker.fetch() == [second]


@pytest.mark.parametrize("arguments", [[], [None, "soon"], [None, 2**63 - 1]])
def test_a_malformed_check_may_wait_for_a_reservation(arguments: Any) -> None:
    """It is rejected in its turn."""
    worker = Worker()
    worker.lose(1)
    worker.lose(1, [CHECK, arguments], WRITE, queue="other")
    worker.wait(TURN_MS)
    ((_, code, _),) = worker.settle(*worker.fetch("other"), [CHECK, arguments], WRITE)
    assert code == "malformed"


def test_a_turn_does_not_wait_for_its_tenants_backlog() -> None:
    """The whole conflict queue would wait with it."""
    worker = Worker()
    (first,) = worker.lose(1)
    assert worker.fetch() == [first]
    for tenant in ("ann", None, None):
        worker.do("job.submit", *submit("q", "other", tenant=tenant).arguments)
    worker.settle(first, verdict=("later", 0))
    assert worker.fetch()[0] == first


def test_a_long_pause_does_not_prolong_a_turn() -> None:
    """So the others do not wait for hours if its job is then delayed."""
    worker = Worker()
    first, second = worker.lose(2)
    for _ in range(12):
        worker.wait(3_600_000)
    assert worker.do("job.change", "q", [first], {"delay_ms": 3_600_000}) == 1
    worker.wait(60_000)
    worker.do("group.join", "job.q", "w", 60_000)
    assert worker.fetch() == [second]


def overlap(worker: Worker, jobs: list[int]) -> None:
    """Commit the job that has the reservation, and start the others, each after a head start."""
    assert worker.settle(*worker.fetch(), CURRENT, WRITE) == []
    for job_id in jobs[1:]:
        assert worker.fetch() == [job_id]
        assert worker.fetch() == []
        worker.wait(5)


@pytest.mark.parametrize("is_overtaken", [True, False])
def test_losing_to_another_member_reserves_nothing(is_overtaken: bool) -> None:
    """So the members that run beside it can still commit. Losing to another writer does."""
    worker = Worker()
    _, second, third, fourth = jobs = worker.lose(4)
    overlap(worker, jobs)
    if is_overtaken:
        assert worker.settle(third, CURRENT, WRITE) == []
    assert worker.settle(second, STALE, WRITE)
    assert (worker.settle(fourth, CURRENT, WRITE) == []) == is_overtaken
    worker.wait(5)
    assert worker.fetch() == [second]


@pytest.mark.parametrize(("earlier_reads", "head_start_ms"), [([], 405), ([["other", None]], 5)])
def test_a_head_start_covers_the_work_after_the_read(
    earlier_reads: Any, head_start_ms: int
) -> None:
    """Its duration is known only for the first read."""
    worker = Worker()
    worker.lose(3, [CHECK, [[*earlier_reads, ["total", b"stale"]], reservation_ms(200)]], WRITE)
    worker.settle(*worker.fetch(), CURRENT, WRITE)
    worker.fetch()
    assert changes.next_due(worker.connection) == worker.wall_ms + head_start_ms


def test_a_new_priority_ends_the_wait() -> None:
    """An urgent job does not stay behind the others, which keep their order."""
    worker = Worker()
    first, second, third, urgent = worker.lose(4)
    assert worker.do("job.change", "q", [third], {"priority": "normal"}) == 1
    assert worker.do("job.change", "q", [urgent], {"priority": "high"}) == 1
    assert worker.fetch() == [urgent, first]
    for job_id in (first, urgent):
        assert worker.settle(job_id, CURRENT, WRITE) == []
    assert worker.fetch() == [second]
