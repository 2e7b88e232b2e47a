"""The wait times, run times and failures that a node counts."""

from pubsub.job_statistics import INTERVAL_MS, INTERVALS, OTHERS, JobStatistics
from tests.pubsub.jobs.mail_queue import Queue
from tremula.limits.events import JOB_SERIES_MAX, JOB_SERIES_PER_QUEUE_MAX


def test_each_attempt_is_measured_without_its_delay_or_backoff() -> None:
    """A job fails once and then completes, and another one dies."""
    queue = Queue(backoff_ms=[60_000])
    job_id = queue.submit(delay_ms=60_000)
    for verdict in ("nack", "ack"):
        queue.later(60_000)
        queue.later(2_000)
        assert queue.claim() == [job_id]
        queue.later(5_000)
        assert queue.settle(job_id, verdict) == []
    queue.submit()
    queue.settle(queue.claim()[0], "dead", "no")
    statistics = queue.driver.machine.job_statistics
    series = statistics.series["mail", "send"]
    assert (sum(series.waits.counts), series.waits.total_ms // 1000) == (3, 4)
    assert (sum(series.runs.counts), series.runs.total_ms // 1000) == (3, 10)
    assert (series.failures, series.dead) == (2, 1)
    history = statistics.history("mail", queue.driver.wall_ms)
    assert sum(each.completed for each in history) == 1
    assert sum(each.failed for each in history) == 2
    assert max(each.longest_wait_ms for each in history) // 1000 == 2


def test_generated_names_share_a_series() -> None:
    """No attempt is left out, and one queue cannot take the series of all others."""
    statistics = JobStatistics()
    for number in range(2_000):
        statistics.record_failure("mail", f"send-{number}", 0, 1)
    assert len(statistics.series) == JOB_SERIES_PER_QUEUE_MAX + 1
    for number in range(2_000):
        statistics.record_failure(f"queue-{number}", "send", 0, 1)
    assert len(statistics.series) == JOB_SERIES_MAX + 1
    assert {("mail", OTHERS), ("queue-0", "send"), (OTHERS, OTHERS)} < statistics.series.keys()
    assert sum(each.failures for each in statistics.series.values()) == 4_000


def test_the_history_has_idle_intervals_but_no_unobserved_ones() -> None:
    """A restarted node must not report that nothing ran before."""
    statistics = JobStatistics()
    statistics.since_ms = 100 * INTERVAL_MS + 7
    statistics.record_completion("mail", "send", 0, 101 * INTERVAL_MS)
    assert [each.completed for each in statistics.history("mail", 102 * INTERVAL_MS)] == [0, 1, 0]
    assert len(statistics.history("mail", 1_000 * INTERVAL_MS)) == INTERVALS
    assert statistics.history("mail", 102 * INTERVAL_MS)[0].start_ms == statistics.since_ms
