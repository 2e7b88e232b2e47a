"""Expiry, deadlines, backoff and debouncing in the state machine."""

from typing import Any

import pytest

from hooks.configuration.schedules import parse_schedule
from hooks.limits import HookLimits
from pubsub.jobs import changes, queues
from tests.pubsub.jobs.mail_queue import Queue
from tremula.jobs.options import merge_job_options, parse_job_options
from tremula.jobs.validation import JOB_OPTIONS_SINCE_12

DEFAULT_MS = [1_000, 10_000, 60_000, 600_000]


def retry_delays(queue: Queue, **options: Any) -> list[int]:
    """Fail a new job four times, and return the delay after each failure."""
    job_id = queue.submit(**options)
    delays = []
    for _ in range(4):
        assert queue.claim() == [job_id]
        queue.settle(job_id, "nack")
        delays.append(queue.show(job_id)["due_ms"] - queue.driver.wall_ms)
        queue.driver.do("job.retry", "mail", [job_id])
    queue.run()
    return delays


def has_jitter(delays: list[int], longest: list[int]) -> bool:
    pairs = zip(delays, longest, strict=True)
    return delays != longest and all(most / 2 <= delay <= most for delay, most in pairs)


def test_the_default_backoff_has_jitter() -> None:
    """It differs between jobs, and not between replicas."""
    queue = Queue()
    first = retry_delays(queue)
    assert has_jitter(first, DEFAULT_MS)
    assert retry_delays(queue) != first == retry_delays(Queue())


@pytest.mark.parametrize("version", [11, 12])
def test_a_given_list_stays_exact_until_it_is_reset(version: int) -> None:
    """The list stays exact even if it equals the default, or if an older entry stored it."""
    queue = Queue(version, backoff_ms=DEFAULT_MS)
    queue.driver.version = 12
    assert retry_delays(queue) == DEFAULT_MS
    queue.driver.do("queue.define", "mail", {"backoff_ms": None})
    assert has_jitter(retry_delays(queue), DEFAULT_MS)
    assert retry_delays(queue, backoff_ms=DEFAULT_MS) == DEFAULT_MS


def test_exponential_backoff_doubles_up_to_its_maximum() -> None:
    """A job's backoff replaces that of its queue as a whole."""
    queue = Queue(backoff_ms=[100], backoff_max_ms=300)
    assert has_jitter(retry_delays(queue), [100, 200, 300, 300])
    assert has_jitter(retry_delays(queue, backoff_max_ms=9_000), [1_000, 2_000, 4_000, 8_000])
    assert retry_delays(queue, backoff_ms=[70]) == [70] * 4
    queue.driver.do("queue.define", "mail", {"backoff_ms": [50]})
    assert retry_delays(queue) == [50] * 4


def test_expiry_counts_from_the_start_time() -> None:
    """It follows a job that is rescheduled."""
    queue = Queue()
    delayed, moved = queue.submit(delay_ms=500, expires_ms=100), queue.submit(expires_ms=100)
    queue.driver.do("job.change", "mail", [moved], {"delay_ms": 500})
    queue.later(599)
    assert queue.state(delayed) == queue.state(moved) == "ready"
    assert changes.next_due(queue.driver.connection) == queue.driver.wall_ms + 1
    queue.later(1)
    assert queue.state(delayed) == queue.state(moved) == "cancelled"
    assert queue.show(delayed)["failures"][-1]["error"].startswith("Expired")


def test_an_expired_job_does_not_start_before_the_timer_fires() -> None:
    """The next job of its key starts instead."""
    queue = Queue()
    first, expired, last = (queue.submit(key="k", expires_ms=ms) for ms in (None, 100, None))
    assert queue.run(3) == [first]
    queue.driver.wall_ms += 100
    assert queue.claim(3) == [last]
    queue.later(0)
    assert queue.state(expired) == "cancelled"


@pytest.mark.parametrize("version", [12, 13])
@pytest.mark.parametrize("option", ["key", "concurrency_key"])
def test_the_job_behind_an_expired_one_keeps_its_place(option: str, version: int) -> None:
    """The claim that wakes it has already read a later job. Old entries apply as before."""
    queue = Queue(version)
    key: dict[str, Any] = {option: "k"}
    first, _, woken = (queue.submit(**key, expires_ms=ms) for ms in (None, 100, None))
    assert queue.run(3) == [first]
    later = queue.submit()
    queue.driver.wall_ms += 100
    assert queue.claim(3) == ([woken, later] if version == 13 else [later, woken])


def test_the_job_behind_an_expired_one_keeps_its_priority() -> None:
    """The claim that wakes it has already passed that priority."""
    queue = Queue()
    first, _, woken = (queue.submit(key="k", expires_ms=ms) for ms in (None, 100, None))
    assert queue.run(3) == [first]
    queue.driver.do("job.change", "mail", [woken], {"priority": "high"})
    queue.submit()
    queue.driver.wall_ms += 100
    assert queue.claim() == [woken]


def test_only_a_deadline_interrupts_an_attempt() -> None:
    """An expired job is not retried, except by an operator."""
    queue = Queue()
    completes, fails, dies = (queue.submit(expires_ms=100) for _ in range(3))
    overdue = queue.submit(deadline_ms=100)
    jobs = queue.claim(4)
    queue.later(100)
    assert [job for job in jobs if queue.show(job)["is_cancelling"]] == [overdue]
    queue.settle(completes, "ack")
    queue.settle(fails, "nack")
    queue.settle(dies, "dead", "no")
    queue.driver.do("job.retry", "mail", [dies])
    queue.later(0)
    assert (queue.state(completes), queue.state(fails)) == ("completed", "cancelled")
    assert queue.claim(4) == [dies]


@pytest.mark.parametrize("if_exists", ["replace", "reschedule"])
def test_duplicates_delay_a_debounced_job_up_to_the_maximum(if_exists: str) -> None:
    """It then keeps its place, and a duplicate of the started job is a new job."""
    queue = Queue()
    options: Any = {"unique_key": "k", "debounce_ms": 100, "debounce_max_ms": 240}
    options["if_exists"] = if_exists
    for payload in (b"1", b"2", b"3"):
        assert queue.claim() == []
        job_id = queue.submit(payload, **options)
        queue.later(80)
    queue.submit(**options)
    assert queue.claim(9) == [job_id]
    assert queue.show(job_id)["payload"] == (b"3" if if_exists == "replace" else b"1")
    queue.settle(job_id, "nack")
    following = queue.submit(**options)
    queue.later(100)
    assert queue.claim(9) == []
    queue.later(1_000)
    assert [queue.run(9), queue.run(9)] == [[job_id], [following]]


def submit_version(queue: Queue, **options: Any) -> int:
    """Submit a debounced job, and wait until no duplicate can replace it."""
    job_id = queue.submit(unique_key="k", debounce_ms=10, **options)
    queue.later(100)
    return job_id


@pytest.mark.parametrize("limit", [{}, {"concurrency_key": "c"}, {"rate_jobs": 1, "rate_ms": 10}])
@pytest.mark.parametrize("key", [{}, {"key": "k"}])
def test_debounced_versions_run_in_order_whatever_their_priority(
    limit: dict[str, Any], key: dict[str, str]
) -> None:
    """One that waits keeps no slot or token from the others, also during their retries."""
    queue = Queue()
    versions = [submit_version(queue, priority=number, **limit, **key) for number in range(3)]
    started: list[int] = []
    for _ in range(20):
        for job_id in queue.claim(9):
            queue.later(10)
            assert queue.claim(9) == []
            queue.settle(job_id, *(["ack"] if job_id in started else ["nack", [15, "again"]]))
            started.append(job_id)
        queue.later(10)
    assert started == sorted(versions * 2)


def test_a_version_starts_when_the_older_ones_are_gone() -> None:
    """They may be cancelled, moved or dead. A retried dead one waits for the running one."""
    queue = Queue()
    dead, moved, cancelled, last = (submit_version(queue) for _ in range(4))
    assert queue.claim(9) == [dead]
    queue.driver.do("job.cancel", "mail", [cancelled])
    assert queue.claim(9) == []
    queue.driver.do("queue.define", "other")
    queue.driver.do("job.move", "mail", [moved], "other")
    assert queue.claim(9) == []
    queue.settle(dead, "dead", "no")
    assert queue.claim(9) == [last]
    queue.driver.do("job.retry", "mail", [dead])
    assert queue.claim(9) == []
    queue.settle(last, "later", 0)
    assert [queue.run(9), queue.run(9)] == [[dead], [last]]


def test_a_held_version_does_not_block_its_key() -> None:
    """Neither for an older one that waits for the key, nor for one that was dead."""
    queue = Queue()
    other = queue.submit(key="k")
    assert queue.claim() == [other]
    older, newer = (submit_version(queue, key="k", priority=number) for number in range(2))
    assert queue.claim(9) == []
    queue.settle(other, "ack")
    assert queue.claim(9) == [older]
    queue.settle(older, "dead", "no")
    assert queue.claim(9) == [newer]
    queue.driver.do("job.retry", "mail", [older])
    queue.settle(newer, "later", 0)
    assert [queue.run(9), queue.run(9)] == [[newer], [older]]


def test_entry_version_12_applies_as_before() -> None:
    """Versions overlap, and a result has 64 KiB. Its waiting jobs are ordered after the upgrade."""
    queue = Queue(12)
    versions = [submit_version(queue) for _ in range(3)]
    assert queue.claim(2) == versions[:2]
    assert queue.settle(versions[0], "ack", bytes(70_000)).code == "malformed"
    queue.driver.version = 13
    assert queue.settle(versions[0], "ack", bytes(70_000)) == []
    assert queue.claim() == []


def test_large_results_are_deleted_in_slices() -> None:
    """They count like payloads."""
    queue = Queue(keep_ms=1)
    for _ in range(20):
        queue.submit()
    for job_id in queue.claim(20):
        queue.settle(job_id, "ack", bytes(2**20))
    queue.driver.wall_ms += 1
    assert queue.driver.do("job.due", queue.driver.wall_ms) == 16


def test_the_period_of_a_rate_may_start_with_a_point() -> None:
    """It is not 1.5 s."""
    assert parse_job_options({"rate": "10/.5s"}, "", b"") == {"rate_jobs": 10, "rate_ms": 500}


def test_a_full_queue_keeps_the_job_that_it_cannot_replace(monkeypatch: pytest.MonkeyPatch) -> None:
    """A rejection changes nothing."""
    monkeypatch.setattr(queues, "JOBS_MAX", 1)
    queue = Queue()
    job_id = queue.submit(unique_key="k")
    assert queue.try_submit(unique_key="k", if_exists="replace").code == "limit_exceeded"
    assert queue.claim() == [job_id]


@pytest.mark.parametrize(("version", "order"), [(11, [0, 2, 1]), (12, [0, 1, 2])])
def test_a_tenants_job_does_not_overtake_its_key(version: int, order: list[int]) -> None:
    """The turns are reset while the second job is held. Earlier entries apply as before."""
    queue = Queue(version)
    jobs = [queue.submit(key="k", tenant="t") for _ in range(2)]
    started = queue.claim(9)
    jobs.append(queue.submit(key="k", tenant="t"))
    queue.settle(jobs[0], "ack")
    assert started + queue.run(9) + queue.run(9) == [jobs[number] for number in order]


@pytest.mark.parametrize("name", JOB_OPTIONS_SINCE_12)
def test_earlier_entries_refuse_new_options_as_before(name: str) -> None:
    """The text of a rejection is replicated, so it has no advice."""
    options: Any = {name: 5}
    detail = Queue(11).try_submit(**options).detail
    assert "upgrade" not in detail


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"backoff": ["1s", "2s"], "backoff_max": "1m"}, "the first delay"),
        ({"backoff": 5}, "expected a duration"),
        ({"rate_key": "k"}, "requires a rate"),
        ({"rate": "fast"}, "expected a rate"),
        ({"debounce_max": "1s"}, "requires debounce"),
        ({"debounce": "1s", "delay": "1s"}, "cannot be combined"),
        ({"debounce": "2s", "debounce_max": "1s"}, "at least debounce"),
        ({"debounce": "1s", "if_exists": "refuse"}, "replace or reschedule"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    """The client says what is wrong."""
    with pytest.raises(ValueError, match=message):
        parse_job_options(options, "send", b"")


def test_a_call_overrides_the_defaults_that_conflict_with_it() -> None:
    """Others stay."""
    defaults = {"debounce": "1s", "timeout": "1s", "backoff_max": "1m", "tenant": "t"}
    given = {"delay": "0s", "timeout": "5ms", "backoff": ["1s", "2s"]}
    assert merge_job_options(defaults, given) == {"tenant": "t", **given}


def test_a_schedule_in_a_file_has_job_options() -> None:
    """A mistake in them is a problem of that file."""
    table = {"name": "a", "when": "1m", "job": "q/a", "job_options": {"expires": "1s"}}
    schedule, _ = parse_schedule(table, ("schedules", 0), HookLimits())
    assert schedule is not None
    assert schedule.definition["effects"][0][1][-1] == {"expires_ms": 1_000}
    _, (problem,) = parse_schedule(
        table | {"job_options": {"tags": 1}}, ("schedules", 0), HookLimits()
    )
    assert "a list of strings" in str(problem)
