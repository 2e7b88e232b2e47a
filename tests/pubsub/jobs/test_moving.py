"""Moving jobs to another queue, where they keep their ids and state."""

from typing import Any

import pytest

from pubsub import group_reads
from pubsub.jobs import listing
from tests.pubsub.jobs.mail_queue import WORKER, Queue
from tremula.values.rejection import Rejection

OTHER = "job.urgent"


@pytest.fixture
def queue() -> Queue:
    """Create the queue "mail" and an empty queue "urgent", with the same worker."""
    made = Queue(backoff_ms=[1_000])
    assert made.driver.do("queue.define", "urgent") is True
    made.driver.do("group.join", OTHER, WORKER, 3_600_000)
    return made


def _move(queue: Queue, *job_ids: int, back: bool = False) -> Any:
    names = ("urgent", "mail") if back else ("mail", "urgent")
    return queue.driver.do("job.move", names[0], list(job_ids), names[1])


def _claim(queue: Queue, count: int = 10) -> list[int]:
    """Claim jobs from the "urgent" queue and complete them."""
    token, _, leased = queue.driver.do("group.fetch", OTHER, WORKER, count, 1 << 20)
    for job_id, _ in leased:
        items = [[job_id, token, "ack", None]]
        assert queue.driver.do("group.settle", OTHER, WORKER, items, []) == []
    return [job_id for job_id, _ in leased]


def _show(queue: Queue, job_id: int, name: str = "mail") -> dict[str, Any]:
    found = listing.show(queue.driver.machine.connection, name, job_id)
    assert isinstance(found, dict), found
    return found


def _counts(queue: Queue, name: str) -> tuple[int, int, int]:
    found = queue.driver.machine.connection.execute(
        "SELECT jobs, bytes, dead_held FROM job_queues JOIN consumer_groups ON id = group_id"
        " WHERE name = ?",
        (name,),
    ).get
    return tuple(found)


def test_a_moved_job_keeps_its_state(queue: Queue) -> None:
    """A moved job keeps its payload, options and attempts, and is still found by its old queue."""
    job_id = queue.submit(
        b"all", priority="high", key="k", tags=["t"], tenant="ann", unique_key="u", max_attempts=7
    )
    queue.claim()
    queue.settle(job_id, "nack", [None, "no luck"])
    before = _show(queue, job_id)
    assert _move(queue, job_id) == 1
    after = _show(queue, job_id)
    assert after == {**before, "queue": "urgent"} == _show(queue, job_id, "urgent")
    assert _counts(queue, "job.mail") == (0, 0, 0)
    event = queue.driver.events()[-1]
    assert (event.topic, event.key) == ("hooks.job.moved", str(job_id))
    assert event.data == ("urgent", job_id, "send", "mail")
    queue.later(1_000)
    assert (queue.claim(), _claim(queue)) == ([], [job_id])
    end = listing.outcome_of(queue.driver.machine.connection, "mail", job_id)
    assert isinstance(end, dict)
    assert end["state"] == "completed"


def test_running_and_completed_jobs_do_not_move(queue: Queue) -> None:
    """Running and completed jobs stay, while ready, scheduled and dead jobs move with their
    state."""
    done, running, dead, ready = [queue.submit() for _ in range(4)]
    later = queue.submit(delay_ms=60_000)
    queue.run()
    assert queue.claim(2) == [running, dead]
    queue.settle(dead, "dead", "never")
    assert _move(queue, done, running, dead, ready, later, 999) == 3
    states = [_show(queue, each)["state"] for each in (done, running, dead, ready, later)]
    assert states == ["completed", "running", "dead", "ready", "scheduled"]
    assert _counts(queue, "job.mail")[::2] == (2, 0)
    assert _counts(queue, OTHER)[::2] == (3, 1)
    letters = group_reads.dead_letters(queue.driver.machine.connection, OTHER)
    assert not isinstance(letters, Rejection)
    assert [letter["revision"] for letter in letters] == [dead]
    assert queue.driver.do("job.retry", "mail", [dead]) == 1  # using its old queue
    assert _claim(queue) == [dead, ready]
    assert queue.settle(running, "ack") == []


def test_jobs_of_a_key_keep_their_order(queue: Queue) -> None:
    """Moved jobs with one key stay in order, even during backoff, and unblock the old queue."""
    first, second, third = [queue.submit(key="k") for _ in range(3)]
    queue.claim()
    queue.settle(first, "nack", [None, "no luck"])
    assert queue.claim() == []  # the second one is held
    assert _move(queue, second, first) == 2
    assert queue.run() == [third]
    assert _claim(queue) == []
    queue.later(1_000)
    assert _claim(queue) + _claim(queue) == [first, second]


def test_two_failed_jobs_of_one_key_do_not_deadlock(queue: Queue) -> None:
    """Two failed jobs with one key both run again after they end up in the same queue."""
    ours, theirs = queue.submit(key="k"), queue.submit(key="k")
    assert _move(queue, theirs) == 1
    queue.claim()
    queue.settle(ours, "nack", [None, "no luck"])
    token, _, _ = queue.driver.do("group.fetch", OTHER, WORKER, 1, 1 << 20)
    items = [[theirs, token, "nack", [None, "no luck"]]]
    assert queue.driver.do("group.settle", OTHER, WORKER, items, []) == []
    assert _move(queue, ours) == 1
    queue.later(10_000)
    assert sorted(_claim(queue) + _claim(queue)) == [ours, theirs]


def test_a_move_is_atomic(queue: Queue) -> None:
    """A unique key conflict or an invalid target queue rejects the whole move."""
    plain, unique = queue.submit(), queue.submit(unique_key="u")
    queue.driver.do("job.submit", "urgent", "send", b"", None, None, {"unique_key": "u"})
    refused = _move(queue, plain, unique)
    assert isinstance(refused, Rejection)
    assert (refused.code, f"of job {unique}" in refused.detail) == ("job_exists", True)
    assert _show(queue, plain)["queue"] == "mail"
    assert _move(queue, plain) == 1
    for to, code in (("urgnt", "unknown_queue"), ("mail", "malformed"), (7, "malformed")):
        refused = queue.driver.do("job.move", "mail", [unique], to)
        assert (refused.code, _show(queue, unique)["queue"]) == (code, "mail")


def test_a_job_can_be_moved_back(queue: Queue) -> None:
    """A job that is moved and moved back is in one queue, but is found by either name."""
    job_id = queue.submit()
    assert _move(queue, job_id) == 1
    assert _move(queue, job_id) == 0  # already moved
    assert _move(queue, job_id, back=True) == 1
    assert _show(queue, job_id, "urgent")["queue"] == "mail"
    assert queue.driver.do("job.cancel", "urgent", [job_id]) == 1
    assert queue.driver.do("queue.remove", "urgent") == 0
    assert _show(queue, job_id, "urgent")["state"] == "cancelled"
