"""Job queues: which jobs are dispatched, to which worker, in what order, and how they end."""

from typing import Any

import pytest

from cluster.core.machine import operations
from pubsub import group_reads
from pubsub.group_state import job_tables as tables
from pubsub.jobs import listing
from tests.pubsub.jobs.mail_queue import GROUP, WORKER, Queue
from tremula.values.rejection import Rejection


def test_a_job_is_submitted_claimed_and_completed() -> None:
    """A job's id is the revision of its submission, and its result is stored."""
    queue = Queue()
    job_id = queue.submit(b"hello", tags=["a", "b"])
    assert queue.state(job_id) == "ready"
    assert queue.claim() == [job_id]
    assert queue.state(job_id) == "running"
    assert queue.settle(job_id, "ack", b"done") == []
    job = queue.show(job_id)
    assert (job["state"], job["result"], job["payload"]) == ("completed", b"done", b"hello")
    assert job["tags"] == ["a", "b"]
    assert queue.topics() == ["submitted", "completed"]
    assert queue.claim() == []


def test_a_job_waits_for_its_time() -> None:
    """A job with a delay or an absolute time cannot be claimed earlier."""
    queue = Queue()
    delayed = queue.submit(delay_ms=5_000)
    named = queue.submit(at_ms=queue.driver.wall_ms + 9_000)
    assert queue.claim(9) == []
    queue.later(5_000)
    assert queue.claim(9) == [delayed]
    queue.later(4_000)
    assert queue.claim(9) == [named]


def test_higher_priority_runs_first_without_starvation() -> None:
    """Every tenth claim takes the job with the lowest priority."""
    queue = Queue()
    low = queue.submit(priority="low")
    high = [queue.submit(priority="high") for _ in range(20)]
    critical = queue.submit(priority="critical")
    order = [each for _ in range(12) for each in queue.run()]
    assert order[0] == critical
    assert order.index(low) == 9
    assert [each for each in order if each in high] == high[:10]


def test_a_tenant_with_many_jobs_does_not_hold_up_the_others() -> None:
    """Tenants are served round-robin."""
    queue = Queue()
    many = [queue.submit(tenant="many") for _ in range(50)]
    queue.run(10)
    few = [queue.submit(tenant="few") for _ in range(3)]
    assert queue.claim(6) == [many[10], few[0], many[11], few[1], many[12], few[2]]


@pytest.mark.parametrize(("version", "served"), [(12, 1), (operations.VERSION, 3)])
def test_jobs_without_a_tenant_do_not_starve_tenants(version: int, served: int) -> None:
    """Older entries keep their order."""
    queue = Queue(version)
    of_tenant = {queue.submit(tenant="acme") for _ in range(3)}
    for _ in range(10):
        queue.submit()
    assert len(of_tenant.intersection(queue.claim(6))) == served


def test_a_key_keeps_its_order_when_the_last_tenant_is_done() -> None:
    """The turns start again while a job of the key is held with a later one."""
    queue = Queue()
    of_tenant = queue.submit(tenant="acme")
    first, second = queue.submit(key="k"), queue.submit(key="k")
    assert queue.claim(9) == [of_tenant, first]
    third = queue.submit(key="k")
    queue.settle(first, "ack")
    assert queue.run() + queue.run() == [second, third]


def test_jobs_of_a_key_run_one_at_a_time_and_in_order() -> None:
    """A failed job stays first for its key."""
    queue = Queue(backoff_ms=[1_000])
    first, second, third = (queue.submit(key="k") for _ in range(3))
    other = queue.submit()
    assert queue.claim(9) == [first, other]
    assert queue.state(second) == "held"
    queue.settle(first, "nack")
    assert queue.claim(9) == []
    queue.later(1_000)
    assert queue.claim(9) == [first]
    queue.settle(first, "ack")
    assert queue.run(9) == [second]
    assert queue.run(9) == [third]


def test_a_concurrency_key_has_a_limit() -> None:
    """A job that is waiting for a retry frees its concurrency slot."""
    queue = Queue(backoff_ms=[1_000])
    jobs = [queue.submit(concurrency_key="api", concurrency=2) for _ in range(5)]
    assert queue.claim(9) == jobs[:2]
    queue.settle(jobs[0], "nack")
    assert queue.claim(9) == [jobs[2]]
    queue.settle(jobs[1], "ack")
    assert queue.claim(9) == [jobs[3]]
    queue.driver.do("job.cancel", "mail", [jobs[4]])
    queue.later(1_000)
    assert queue.claim(9) == []
    queue.settle(jobs[2], "ack")
    assert queue.claim(9) == [jobs[0]]


def test_cancelling_a_held_job_unblocks_the_next() -> None:
    """Cancelling a held job lets the next job of its key run."""
    queue = Queue()
    first, second, third = (queue.submit(key="k") for _ in range(3))
    assert queue.claim(9) == [first]
    queue.settle(first, "ack")  # wakes the second job
    queue.driver.do("job.cancel", "mail", [second])
    assert queue.claim(9) == [third]


@pytest.mark.parametrize("ends", ["ack", "dead", "cancel"])
def test_unique_key_is_freed_when_its_job_ends(ends: str) -> None:
    """The key is freed by the same entry that ends the job."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    assert queue.try_submit(unique_key="u") == [first, False]
    assert queue.try_submit(unique_key="u", if_exists="refuse").code == "job_exists"
    if ends == "cancel":
        queue.driver.do("job.cancel", "mail", [first])
    else:
        queue.claim()
        queue.settle(first, ends, None if ends == "ack" else "no use")
    job_id, is_new = queue.try_submit(unique_key="u")
    assert is_new
    assert job_id != first


def test_a_unique_key_may_last_for_a_window() -> None:
    """Within its window, a unique key deduplicates even after the job has finished."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    queue.run()
    assert queue.try_submit(unique_key="u", unique_ms=60_000) == [first, False]
    queue.later(60_000)
    assert queue.try_submit(unique_key="u", unique_ms=60_000)[1] is True


@pytest.mark.parametrize(("version", "is_kept"), [(9, False), (10, True)])
def test_a_unique_window_may_be_longer_than_keep(version: int, is_kept: bool) -> None:
    """The ended job is kept until the window closes. Older entries apply as they did."""
    queue = Queue(keep_ms=1_000)
    driver, options = queue.driver, {"unique_key": "u", "unique_ms": 60_000}
    submit = operations.pack(0, 0, "job.submit", ["mail", "send", b"", None, None, options])
    body = operations.seal([submit], driver.wall_ms, driver.elapsed_ms, version)
    ((first, _),) = driver.apply(bytes((operations.REGULAR,)) + body).results
    queue.run()
    queue.later(59_999)
    assert (queue.try_submit(**options) == [first, False]) is is_kept
    queue.later(1)
    assert isinstance(listing.show(driver.connection, "mail", first), Rejection)


def test_delaying_a_moved_job_wakes_the_next_of_its_key() -> None:
    """The job failed in another queue, so it does not stay first for its key in this one."""
    queue = Queue()
    do = queue.driver.do
    moved, _ = do("job.submit", "other", "send", b"", None, None, {"key": "k"})
    do("group.join", "job.other", WORKER, 3_600_000)
    token, *_ = do("group.fetch", "job.other", WORKER, 1, 1 << 20)
    do("group.settle", "job.other", WORKER, [[moved, token, "nack", [0, "failed"]]], [])
    first, second = queue.submit(key="k"), queue.submit(key="k")
    assert queue.claim(2) == [first]
    assert do("job.move", "other", [moved], "mail") == 1
    assert queue.claim(2) == []
    assert queue.settle(first, "ack") == []
    assert do("job.change", "mail", [moved], {"delay_ms": 60_000}) == 1
    assert queue.claim(2) == [second]


def test_a_second_submission_replaces_or_moves_the_first() -> None:
    """A duplicate can replace or reschedule a job that has not started."""
    queue = Queue()
    first = queue.submit(unique_key="u", delay_ms=1_000)
    second = queue.submit(b"new", unique_key="u", delay_ms=1_000, if_exists="replace")
    assert (queue.state(first), queue.state(second)) == ("cancelled", "scheduled")
    queue.later(900)
    assert queue.try_submit(unique_key="u", delay_ms=1_000, if_exists="reschedule") == [
        second,
        False,
    ]
    queue.later(900)
    assert queue.claim() == []
    queue.later(100)
    assert queue.claim() == [second]
    third, is_new = queue.try_submit(unique_key="u", if_exists="reschedule")
    assert is_new
    assert third != second


def test_second_submission_can_cancel_the_first() -> None:
    """A running duplicate is asked to stop, and the new job does not wait for it."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    queue.claim()
    second = queue.submit(unique_key="u", if_exists="cancel")
    assert queue.settle(first, "extend")[0][1] == "cancelled"
    third = queue.submit(unique_key="u", if_exists="cancel")
    assert (queue.state(second), queue.claim()) == ("cancelled", [third])


def test_attempts_are_counted_and_the_last_failure_is_a_dead_letter() -> None:
    """A dead job keeps each attempt's error and log, and runs again after a redrive."""
    queue = Queue(max_attempts=2, backoff_ms=[])
    job_id = queue.submit()
    queue.claim()
    queue.driver.do("job.note", "mail", WORKER, job_id, queue.tokens[job_id], 40, "half\n")
    assert (queue.show(job_id)["progress"], queue.show(job_id)["log"]) == (40, "half\n")
    queue.settle(job_id, "nack", [None, "boom"])
    assert queue.claim() == [job_id]
    queue.settle(job_id, "nack", [None, "bang"])
    job = queue.show(job_id)
    assert (job["state"], job["attempt"]) == ("dead", 2)
    assert [(f["error"], f["log"]) for f in job["failures"]] == [("boom", "half\n"), ("bang", "")]
    assert queue.topics()[-1] == "dead"
    assert queue.driver.do("dlq.edit", GROUP, job_id, b"better") is True
    assert queue.driver.do("dlq.redrive", GROUP, [job_id]) == [[job_id, job_id]]
    assert queue.run() == [job_id]
    assert queue.show(job_id)["payload"] == b"better"


def test_a_job_may_have_a_policy_of_its_own() -> None:
    """A job can override the number of attempts, the backoff and the maximum age."""
    queue = Queue()
    once = queue.submit(max_attempts=1)
    aged = queue.submit(max_age_ms=5_000, backoff_ms=[4_000])
    queue.claim(2)
    queue.settle(once, "nack")
    queue.settle(aged, "nack")
    assert (queue.state(once), queue.state(aged)) == ("dead", "scheduled")
    queue.later(4_000)
    queue.claim()
    queue.settle(aged, "nack")
    assert queue.state(aged) == "dead"


def test_max_age_applies_to_snoozed_jobs() -> None:
    """`max_age` applies to a snoozed job, but not to one that is released without a delay."""
    queue = Queue()
    job_id = queue.submit(max_age_ms=5_000)
    for _ in range(2):
        queue.claim()
        queue.settle(job_id, "later", 3_000)
        queue.later(3_000)
    assert queue.state(job_id) == "dead"
    assert "max_age" in queue.show(job_id)["failures"][0]["error"]
    other = queue.submit(max_age_ms=1)
    queue.claim()
    queue.later(10)
    queue.settle(other, "later", 0)
    assert queue.state(other) == "ready"


def test_queue_has_no_log_position() -> None:
    """A queue has no partitions, so no client computes its lag from a log position."""
    found = group_reads.describe(Queue().driver.connection, GROUP)
    assert found is not None
    assert found["partitions"] == []


def test_job_that_loses_its_workers_is_dead_lettered() -> None:
    """A job that keeps losing its workers is dead-lettered before its attempts run out."""
    queue = Queue(lease_ms=1_000, max_attempts=50, backoff_ms=[])
    job_id = queue.submit()
    for _ in range(3):
        assert queue.claim() == [job_id]
        queue.later(1_000)
    job = queue.show(job_id)
    assert job["state"] == "dead"
    assert "worker_lost" in job["failures"][-1]["error"]
    assert queue.settle(job_id, "ack")[0][1] == "fenced"


def test_snoozed_or_released_job_uses_no_attempt() -> None:
    """Neither a snooze nor a worker that leaves uses up an attempt."""
    queue = Queue()
    job_id = queue.submit(max_attempts=1)
    queue.claim()
    assert queue.settle(job_id, "later", 5_000) == []
    assert (queue.state(job_id), queue.show(job_id)["attempt"]) == ("scheduled", 0)
    queue.later(5_000)
    assert queue.claim() == [job_id]
    queue.driver.do("group.leave", WORKER)
    assert (queue.state(job_id), queue.show(job_id)["attempt"]) == ("ready", 0)


def test_cancelled_job_gets_a_grace_period_and_is_then_fenced() -> None:
    """A worker learns of a cancellation when it extends its lease; an ack in time still counts."""
    queue = Queue(lease_ms=60_000)
    first, second = queue.submit(), queue.submit()
    queue.claim(2)
    assert queue.driver.do("job.cancel", "mail", [first, second], 2_000) == 2
    assert queue.settle(first, "extend")[0][1] == "cancelled"
    assert queue.settle(first, "ack") == []
    assert queue.state(first) == "completed"
    queue.later(2_000)
    assert queue.settle(second, "ack")[0][1] == "fenced"
    assert queue.state(second) == "cancelled"


def test_a_queue_has_a_rate_and_a_pause() -> None:
    """The rate limit and the pause are checked when a job is claimed."""
    queue = Queue(rate_jobs=2, rate_ms=1_000)
    jobs = [queue.submit() for _ in range(5)]
    assert queue.run(9) == jobs[:2]
    assert queue.claim(9) == []
    queue.later(500)
    assert queue.run(9) == jobs[2:3]
    queue.later(5_000)
    queue.driver.do("group.pause", GROUP)
    assert queue.claim(9) == []
    queue.driver.do("group.resume", GROUP)
    assert queue.run(9) == jobs[3:]


def test_effects_commit_with_job_completion() -> None:
    """Effects such as submitting the next job commit with the ack, with no limit on chain
    length."""
    queue = Queue()
    queue.submit()
    for _ in range(20):
        (job_id,) = queue.claim()
        token = queue.tokens[job_id]
        step = [["job.submit", ["mail", "next", b""]], ["put", ["k", b"v"]]]
        items = [[job_id, token, "ack", None]]
        result = queue.driver.do("group.settle", GROUP, WORKER, items, [[job_id, step]])
        assert result == []
    assert queue.topics().count("completed") == 20


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        ("group.define", ["x.>", 1, "latest", 1]),
        ("group.seek", ["earliest"]),
        ("group.skip", [1]),
        ("group.remove", []),
        ("replay.start", [1]),
    ],
)
def test_queue_rejects_log_consumer_operations(operation: str, arguments: list[Any]) -> None:
    """Operations that apply only to log consumers are rejected for a queue."""
    queue = Queue()
    queue.submit()
    assert queue.driver.do(operation, GROUP, *arguments).code == "wrong_mode"
    assert len(queue.run()) == 1


@pytest.mark.parametrize("at_ms", [2**62, 2**63 - 1])
def test_far_future_time_is_rejected(at_ms: int) -> None:
    """A time that may be too large to store is rejected."""
    assert Queue().try_submit(at_ms=at_ms).code == "malformed"


def test_job_events_keep_correlation_and_hops() -> None:
    """Job events keep the hop count, or a handler of finished jobs could submit jobs forever."""
    queue = Queue()
    arguments = ["mail", "send", b"x", None, None, None]
    queue.driver.do("job.submit", *arguments, meta=["story", 7, 3])
    queue.run()
    (event,) = (e for e in queue.driver.events() if e.topic == "hooks.job.completed")
    assert (event.correlation_id, event.hops) == ("story", 3)


def test_finished_job_is_deleted_after_keep() -> None:
    """A finished job is deleted with its tags and notes after `keep_ms`, but a dead one stays."""
    queue = Queue(keep_ms=10_000)
    done, dead = queue.submit(tags=["t"]), queue.submit()
    queue.claim(2)
    queue.settle(done, "ack", b"result")
    queue.settle(dead, "dead", "no use")
    queue.later(10_000)
    rows = queue.driver.rows()
    assert [row[0] for row in rows["jobs"]] == [dead]
    assert rows["job_tags"] == rows["job_notes"] == []
    assert queue.driver.do("group.discard", GROUP, [dead]) == 1
    assert not queue.driver.rows()["jobs"]
    assert queue.driver.rows()["job_queues"][0][1:4] == (0, 0, 0)


def test_large_jobs_are_deleted_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting a job reads all its pages, so a thousand large ones would stall every node."""
    monkeypatch.setattr(tables, "JOBS_DELETED_BYTES_MAX", 3_000)
    queue = Queue()
    for _ in range(7):
        queue.submit(b"x" * 1_200)
    assert [queue.driver.do("queue.remove", "mail") for _ in range(3)] == [4, 1, 0]


def test_cancelling_many_running_jobs_rewrites_their_lease_once() -> None:
    """The cancelled jobs share one short lease, and the other job keeps its own."""
    queue = Queue()
    job_ids = [queue.submit() for _ in range(9)]
    assert queue.claim(9) == job_ids
    assert queue.driver.do("job.cancel", "mail", job_ids[1:], 1_000) == 8
    rows = queue.driver.connection.execute(
        "SELECT first_revision FROM competing_leases ORDER BY deadline_ms"
    )
    assert rows.fetchall() == [(job_ids[1],), (job_ids[0],)]


def test_jobs_are_searched_and_listed_newest_first() -> None:
    """The search text is literal, ignores case, and matches an id only as a whole."""
    queue = Queue()
    failed, tagged = queue.submit(), queue.submit(tags=["News"])
    keyed = queue.submit(key="100%", tenant="acme")
    queue.claim()
    queue.settle(failed, "dead", "OSError")

    def found(after: int = 0, **filters: str) -> Any:
        rows = listing.listing(queue.driver.connection, "mail", filters, after)
        return rows if isinstance(rows, Rejection) else [row["id"] for row in rows]

    assert found(order="newest") == [keyed, tagged, failed]
    assert found(tagged, order="newest") == [failed]
    searches = {"oserr": failed, "news": tagged, "%": keyed, "ACME": keyed, str(tagged): tagged}
    for text, job_id in searches.items():
        assert found(search=text) == [job_id]
    assert found(order="latest").code == "malformed"
