"""Jobs: what is handed out, to whom, in which order, and what becomes of it."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.machine import operations
from pubsub import groups
from pubsub.jobs import listing, tables
from pubsub.rejection import Rejection
from tests.cluster.entries import Driver

GROUP = "job.mail"
WORKER = "w1"


class Queue:
    """The queue "mail" with one worker, and short words for what happens to it."""

    def __init__(self, **options: Any) -> None:
        self.driver = Driver()
        assert self.driver.do("queue.define", "mail", options) is True
        self.join(WORKER)
        self.tokens: dict[int, int] = {}

    def join(self, worker: str) -> None:
        assert isinstance(self.driver.do("group.join", GROUP, worker, 3_600_000), int)

    def submit(self, payload: bytes = b"x", **options: Any) -> int:
        identity, _ = self.answer(payload, **options)
        return int(identity)

    def answer(self, payload: bytes = b"x", **options: Any) -> Any:
        return self.driver.do("job.submit", "mail", "send", payload, None, None, options)

    def claim(self, count: int = 1, worker: str = WORKER) -> list[int]:
        token, _, leased = self.driver.do("group.fetch", GROUP, worker, count, 1 << 20)
        claimed = [identity for identity, _ in leased]
        self.tokens |= dict.fromkeys(claimed, token)
        return claimed

    def say(self, identity: int, verdict: str, argument: Any = None, worker: str = WORKER) -> Any:
        items = [[identity, self.tokens[identity], verdict, argument]]
        return self.driver.do("group.settle", GROUP, worker, items, [])

    def run(self, count: int = 1) -> list[int]:
        """Claim and complete."""
        claimed = self.claim(count)
        for identity in claimed:
            assert self.say(identity, "ack") == []
        return claimed

    def later(self, ms: int) -> None:
        """Let time pass, and the leader look."""
        self.driver.wall_ms += ms
        self.driver.elapsed_ms += ms
        self.driver.do("lease.expire", self.driver.elapsed_ms)
        self.driver.do("job.due", self.driver.wall_ms)

    def state(self, identity: int) -> str:
        return str(self.show(identity)["state"])

    def show(self, identity: int) -> dict[str, Any]:
        found = listing.show(self.driver.connection, "mail", identity)
        assert not isinstance(found, Rejection), found
        return found

    def topics(self) -> list[str]:
        return [event.topic.removeprefix("hooks.job.") for event in self.driver.events()]


def test_a_job_is_submitted_claimed_and_completed() -> None:
    """Its id is the revision of its submission, and its result is there afterwards."""
    queue = Queue()
    identity = queue.submit(b"hello", tags=["a", "b"])
    assert queue.state(identity) == "ready"
    assert queue.claim() == [identity]
    assert queue.state(identity) == "running"
    assert queue.say(identity, "ack", b"done") == []
    shown = queue.show(identity)
    assert (shown["state"], shown["result"], shown["payload"]) == ("completed", b"done", b"hello")
    assert shown["tags"] == ["a", "b"]
    assert queue.topics() == ["submitted", "completed"]
    assert queue.claim() == []


def test_a_job_waits_for_its_time() -> None:
    """A delay and a named time."""
    queue = Queue()
    delayed = queue.submit(delay_ms=5_000)
    named = queue.submit(at_ms=queue.driver.wall_ms + 9_000)
    assert queue.claim(9) == []
    queue.later(5_000)
    assert queue.claim(9) == [delayed]
    queue.later(4_000)
    assert queue.claim(9) == [named]


def test_important_jobs_go_first_and_low_ones_get_there() -> None:
    """Every tenth job is the least important one."""
    queue = Queue()
    low = queue.submit(priority="low")
    high = [queue.submit(priority="high") for _ in range(20)]
    critical = queue.submit(priority="critical")
    order = [each for _ in range(12) for each in queue.run()]
    assert order[0] == critical
    assert order.index(low) == 9
    assert [each for each in order if each in high] == high[:10]


def test_a_tenant_with_many_jobs_does_not_hold_up_the_others() -> None:
    """Each tenant gets a job in before any gets the next one."""
    queue = Queue()
    many = [queue.submit(tenant="many") for _ in range(50)]
    queue.run(10)
    few = [queue.submit(tenant="few") for _ in range(3)]
    assert queue.claim(6) == [many[10], few[0], many[11], few[1], many[12], few[2]]


def test_jobs_of_a_key_run_one_at_a_time_and_in_order() -> None:
    """One that failed keeps its place."""
    queue = Queue(backoff_ms=[1_000])
    first, second, third = (queue.submit(key="k") for _ in range(3))
    other = queue.submit()
    assert queue.claim(9) == [first, other]
    assert queue.state(second) == "held"
    queue.say(first, "nack")
    assert queue.claim(9) == []
    queue.later(1_000)
    assert queue.claim(9) == [first]
    queue.say(first, "ack")
    assert queue.run(9) == [second]
    assert queue.run(9) == [third]


def test_a_concurrency_key_has_a_limit() -> None:
    """One that is tried again later leaves its place to others."""
    queue = Queue(backoff_ms=[1_000])
    jobs = [queue.submit(concurrency_key="api", concurrency=2) for _ in range(5)]
    assert queue.claim(9) == jobs[:2]
    queue.say(jobs[0], "nack")
    assert queue.claim(9) == [jobs[2]]
    queue.say(jobs[1], "ack")
    assert queue.claim(9) == [jobs[3]]
    queue.driver.do("job.cancel", "mail", [jobs[4]])
    queue.later(1_000)
    assert queue.claim(9) == []
    queue.say(jobs[2], "ack")
    assert queue.claim(9) == [jobs[0]]


def test_a_held_job_that_is_cancelled_leaves_its_turn_to_the_next() -> None:
    """Nobody waits for a job that is no more."""
    queue = Queue()
    first, second, third = (queue.submit(key="k") for _ in range(3))
    assert queue.claim(9) == [first]
    queue.say(first, "ack")  # the second is looked at again
    queue.driver.do("job.cancel", "mail", [second])
    assert queue.claim(9) == [third]


@pytest.mark.parametrize("ends", ["ack", "dead", "cancel"])
def test_a_unique_key_is_free_once_its_job_is_over(ends: str) -> None:
    """In the same apply."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    assert queue.answer(unique_key="u") == [first, False]
    assert queue.answer(unique_key="u", if_exists="refuse").code == "job_exists"
    if ends == "cancel":
        queue.driver.do("job.cancel", "mail", [first])
    else:
        queue.claim()
        queue.say(first, ends, None if ends == "ack" else "no use")
    identity, is_new = queue.answer(unique_key="u")
    assert is_new
    assert identity != first


def test_a_unique_key_may_last_for_a_window() -> None:
    """Also after the job is done."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    queue.run()
    assert queue.answer(unique_key="u", unique_ms=60_000) == [first, False]
    queue.later(60_000)
    assert queue.answer(unique_key="u", unique_ms=60_000)[1] is True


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
    assert (queue.answer(**options) == [first, False]) is is_kept
    queue.later(1)
    assert isinstance(listing.show(driver.connection, "mail", first), Rejection)


def test_delaying_a_moved_job_wakes_the_next_of_its_key() -> None:
    """It failed in another queue, so it has no place to keep in this one."""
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
    assert queue.say(first, "ack") == []
    assert do("job.change", "mail", [moved], {"delay_ms": 60_000}) == 1
    assert queue.claim(2) == [second]


def test_a_second_submission_replaces_or_moves_the_first() -> None:
    """As long as it has not begun."""
    queue = Queue()
    first = queue.submit(unique_key="u", delay_ms=1_000)
    second = queue.submit(b"new", unique_key="u", delay_ms=1_000, if_exists="replace")
    assert (queue.state(first), queue.state(second)) == ("cancelled", "scheduled")
    queue.later(900)
    assert queue.answer(unique_key="u", delay_ms=1_000, if_exists="reschedule") == [second, False]
    queue.later(900)
    assert queue.claim() == []
    queue.later(100)
    assert queue.claim() == [second]
    third, is_new = queue.answer(unique_key="u", if_exists="reschedule")
    assert is_new
    assert third != second


def test_a_second_submission_may_end_the_first() -> None:
    """One that runs is asked to stop, and the new one need not wait for it."""
    queue = Queue()
    first = queue.submit(unique_key="u")
    queue.claim()
    second = queue.submit(unique_key="u", if_exists="cancel")
    assert queue.say(first, "extend")[0][1] == "cancelled"
    third = queue.submit(unique_key="u", if_exists="cancel")
    assert (queue.state(second), queue.claim()) == ("cancelled", [third])


def test_attempts_are_counted_and_the_last_failure_is_a_dead_letter() -> None:
    """With every attempt and what it wrote; given back, it begins anew."""
    queue = Queue(max_attempts=2, backoff_ms=[])
    identity = queue.submit()
    queue.claim()
    queue.driver.do("job.note", "mail", WORKER, identity, queue.tokens[identity], 40, "half\n")
    assert (queue.show(identity)["progress"], queue.show(identity)["log"]) == (40, "half\n")
    queue.say(identity, "nack", [None, "boom"])
    assert queue.claim() == [identity]
    queue.say(identity, "nack", [None, "bang"])
    shown = queue.show(identity)
    assert (shown["state"], shown["attempt"]) == ("dead", 2)
    assert [(f["error"], f["log"]) for f in shown["failures"]] == [("boom", "half\n"), ("bang", "")]
    assert queue.topics()[-1] == "dead"
    assert queue.driver.do("dlq.edit", GROUP, identity, b"better") is True
    assert queue.driver.do("dlq.redrive", GROUP, [identity]) == [[identity, identity]]
    assert queue.run() == [identity]
    assert queue.show(identity)["payload"] == b"better"


def test_a_job_may_have_a_policy_of_its_own() -> None:
    """Attempts, pauses, and an age beyond which it is not tried again."""
    queue = Queue()
    once = queue.submit(max_attempts=1)
    aged = queue.submit(max_age_ms=5_000, backoff_ms=[4_000])
    queue.claim(2)
    queue.say(once, "nack")
    queue.say(aged, "nack")
    assert (queue.state(once), queue.state(aged)) == ("dead", "scheduled")
    queue.later(4_000)
    queue.claim()
    queue.say(aged, "nack")
    assert queue.state(aged) == "dead"


def test_a_job_that_is_put_off_grows_too_old_as_well() -> None:
    """Who gives it back at once does not decide about it."""
    queue = Queue()
    identity = queue.submit(max_age_ms=5_000)
    for _ in range(2):
        queue.claim()
        queue.say(identity, "later", 3_000)
        queue.later(3_000)
    assert queue.state(identity) == "dead"
    assert "max_age" in queue.show(identity)["failures"][0]["error"]
    other = queue.submit(max_age_ms=1)
    queue.claim()
    queue.later(10)
    queue.say(other, "later", 0)
    assert queue.state(other) == "ready"


def test_a_queue_stands_nowhere_in_the_log() -> None:
    """So no program reckons its lag from there."""
    found = groups.describe(Queue().driver.connection, GROUP)
    assert found is not None
    assert found["partitions"] == []


def test_a_job_that_loses_its_workers_is_given_up() -> None:
    """Long before its attempts are used up."""
    queue = Queue(lease_ms=1_000, max_attempts=50, backoff_ms=[])
    identity = queue.submit()
    for _ in range(3):
        assert queue.claim() == [identity]
        queue.later(1_000)
    shown = queue.show(identity)
    assert shown["state"] == "dead"
    assert "worker_lost" in shown["failures"][-1]["error"]
    assert queue.say(identity, "ack")[0][1] == "fenced"


def test_what_is_put_off_or_given_back_counts_no_attempt() -> None:
    """A snooze, and a worker that leaves."""
    queue = Queue()
    identity = queue.submit(max_attempts=1)
    queue.claim()
    assert queue.say(identity, "later", 5_000) == []
    assert (queue.state(identity), queue.show(identity)["attempt"]) == ("scheduled", 0)
    queue.later(5_000)
    assert queue.claim() == [identity]
    queue.driver.do("group.leave", WORKER)
    assert (queue.state(identity), queue.show(identity)["attempt"]) == ("ready", 0)


def test_a_running_job_is_asked_to_stop_and_then_cut_off() -> None:
    """It hears of it when it wants its lease extended; what it says in time still counts."""
    queue = Queue(lease_ms=60_000)
    first, second = queue.submit(), queue.submit()
    queue.claim(2)
    assert queue.driver.do("job.cancel", "mail", [first, second], 2_000) == 2
    assert queue.say(first, "extend")[0][1] == "cancelled"
    assert queue.say(first, "ack") == []
    assert queue.state(first) == "completed"
    queue.later(2_000)
    assert queue.say(second, "ack")[0][1] == "fenced"
    assert queue.state(second) == "cancelled"


def test_a_queue_has_a_rate_and_a_pause() -> None:
    """Both are looked at when a job is claimed."""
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


def test_what_a_job_returns_is_committed_with_its_end() -> None:
    """The next job, for one; a chain of them may be as long as it likes."""
    queue = Queue()
    queue.submit()
    for _ in range(20):
        (identity,) = queue.claim()
        token = queue.tokens[identity]
        step = [["job.submit", ["mail", "next", b""]], ["put", ["k", b"v"]]]
        items = [[identity, token, "ack", None]]
        answer = queue.driver.do("group.settle", GROUP, WORKER, items, [[identity, step]])
        assert answer == []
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
def test_a_queue_is_no_reader_of_the_log(operation: str, arguments: list[Any]) -> None:
    """What makes sense for those alone is refused."""
    queue = Queue()
    queue.submit()
    assert queue.driver.do(operation, GROUP, *arguments).code == "wrong_mode"
    assert len(queue.run()) == 1


@pytest.mark.parametrize("at_ms", [2**62, 2**63 - 1])
def test_a_time_beyond_all_plans_is_refused(at_ms: int) -> None:
    """No number that a request can bring is too large to be stored."""
    assert Queue().answer(at_ms=at_ms).code == "malformed"


def test_what_is_told_of_a_job_is_no_new_beginning() -> None:
    """Or a handler of finished jobs could submit the next one for ever."""
    queue = Queue()
    arguments = ["mail", "send", b"x", None, None, None]
    queue.driver.do("job.submit", *arguments, meta=["story", 7, 3])
    queue.run()
    (event,) = (e for e in queue.driver.events() if e.topic == "hooks.job.completed")
    assert (event.correlation_id, event.hops) == ("story", 3)


def test_a_job_is_forgotten_after_its_time() -> None:
    """With all that stands beside it; a dead one stays."""
    queue = Queue(keep_ms=10_000)
    done, dead = queue.submit(tags=["t"]), queue.submit()
    queue.claim(2)
    queue.say(done, "ack", b"result")
    queue.say(dead, "dead", "no use")
    queue.later(10_000)
    rows = queue.driver.rows()
    assert [row[0] for row in rows["jobs"]] == [dead]
    assert rows["job_tags"] == rows["job_notes"] == []
    assert queue.driver.do("group.discard", GROUP, [dead]) == 1
    assert not queue.driver.rows()["jobs"]
    assert queue.driver.rows()["job_queues"][0][1:4] == (0, 0, 0)


def test_large_jobs_are_deleted_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting a job reads all its pages, so a thousand large ones would stall every node."""
    monkeypatch.setattr(tables, "JOBS_FORGOTTEN_BYTES_MAX", 3_000)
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
