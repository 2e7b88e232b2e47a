"""Live output in the state machine: epochs, fencing, following, retention and erasure."""

import json
from pathlib import Path
from typing import Any

import pytest

from cluster.features.workflows import origin_table
from pubsub import retention, retention_rules
from tests.cluster.features.workflows.journal_state import select
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula.events.output import OutputData
from tremula.events.topics import OUTPUT_TOPIC
from tremula.jobs.updates import Transcript, UpdateReader
from tremula.limits.output import OUTPUT_BATCH_BYTES_MAX, OUTPUT_KEEP_MS
from tremula.values.rejection import Rejection


class Writer(Worker):
    """A worker that also writes output."""

    def write(self, text: str, step: str = "", start: int = 0, batch: int = 0) -> Any:
        data = json.dumps([text])
        result = self.driver.do("job.output", "q", self.id, self.token, step, start, batch, data)
        return result.code if isinstance(result, Rejection) else result

    def commit(self, step: str, start: int | None = None) -> Any:
        return self.step(step, None, None, None, None, start)

    def complete(self) -> None:
        self.settle("ack", None)

    def events(self) -> list[OutputData]:
        return [OutputData.of(e.data) for e in self.driver.log() if e.topic == OUTPUT_TOPIC]

    def follow(self) -> Transcript:
        """Read as a follower that begins now."""
        position = self.driver.do("job.follow", "q", self.id)
        reader, transcript = UpdateReader(), Transcript()
        reader.ends_after = position["ends_after"]
        for event in self.driver.log(position["after"] + 1):
            if (event.topic, event.key) == (OUTPUT_TOPIC, str(self.id)) and not transcript.state:
                for update in reader.read(event.revision, OutputData.of(event.data)):
                    transcript.add(update)
        return transcript


@pytest.fixture
def job() -> Writer:
    return Writer(Driver())


def expire_output(driver: Driver) -> None:
    driver.wall_ms += OUTPUT_KEEP_MS + 1
    driver.do("put", "k", b"the newest event always stays")
    while retention.is_due(driver.connection, driver.wall_ms):
        driver.do("retention.trim", 100)


def erase(driver: Driver, revision: int) -> None:
    assert not isinstance(driver.do("erasure.start", None, revision), Rejection)
    for _ in range(10):
        driver.elapsed_ms += 2_500
        driver.do("erasure.step", driver.elapsed_ms)


def test_a_job_without_output_or_followers_has_no_events_rows_or_rule(job: Writer) -> None:
    """Other jobs and runs leave no trace of the feature."""
    job.do("note", [], [], '"busy"')
    job.commit("a")
    job.complete()
    rows = job.driver.rows()
    assert not (job.events())
    assert not (rows["job_outputs"])
    assert not (rows["retention_rules"])


def test_batches_apply_once_and_in_order(job: Writer) -> None:
    """A repeated batch is ignored, and a skipped or oversized one is refused."""
    assert [job.write("a"), job.write("a"), job.write("c", batch=2)] == [True, False, "malformed"]
    assert job.write("b", batch=1)
    assert job.write("x" * OUTPUT_BATCH_BYTES_MAX, batch=2) == "malformed"
    job.complete()
    transcript = job.follow()
    assert (transcript.text(), transcript.state, transcript.has_gap) == ("ab", "completed", False)


@pytest.mark.parametrize("outcome", [("nack", [0, "boom"]), ("later", 0)], ids=str)
def test_a_start_that_writes_nothing_replaces_the_output_too(job: Writer, outcome: Any) -> None:
    """The end of the lease drops the epoch, whether or not the attempt counts."""
    job.write("first")
    job.settle(*outcome)
    assert job.events()[-1].type == "drop"
    assert job.write("late", batch=1) == "fenced"
    job.claim()
    job.complete()
    assert job.follow().text() == ""


def test_an_expired_lease_adds_nothing_and_is_dropped_after_a_restart(tmp_path: Path) -> None:
    """The restarted node still knows which jobs have output."""
    job = Writer(Driver(tmp_path / "state.db"))
    job.write("first")
    job.driver.reopen()
    job.driver.elapsed_ms += 600_000
    assert job.write("late", batch=1) == "fenced"
    job.driver.do("lease.expire", job.driver.elapsed_ms)
    assert [each.type for each in job.events()] == ["write", "drop"]


def test_a_step_keeps_only_the_start_that_commits(job: Writer) -> None:
    """A conflict records nothing, so all these starts are the same attempt under one lease."""
    job.write("one", "a", start=1)
    job.write("other", "b", start=2)
    job.write("two", "a", start=3)
    assert job.write("late", "a", start=1, batch=1) == job.write("one", "a", start=1) == "fenced"
    assert job.commit("a", start=1).code == "fenced"
    job.write("three", "a", start=3, batch=1)
    job.commit("a", start=3)
    job.commit("b")
    assert job.write("late", "a", start=4) == job.write("late", "b", start=2) == "fenced"
    job.settle("later", 0)
    assert job.follow().text() == "twothree"


def test_a_failed_an_interrupted_and_an_abandoned_step_are_dropped(job: Writer) -> None:
    """Each is dropped as soon as the cluster knows that it will not commit."""
    for start, step in enumerate(("failed", "interrupted", "abandoned")):
        job.write(f"{step} ", step, start)
    job.step("failed", None, "boom", 1_000)
    assert job.follow().text() == "interrupted abandoned "
    job.do("interrupt", "interrupted", "step", 1, 1, None)
    assert job.follow().text() == "abandoned "
    job.complete()
    assert job.follow().text() == ""


def test_a_follower_gets_the_status_and_the_end_of_a_run_without_output(job: Writer) -> None:
    """A further follower adds no events, and expired statuses are no gap."""
    job.do("note", [], [], '"first"')
    assert job.follow().status == "first"
    job.do("note", [], [], '"second"')
    job.complete()
    job.follow()
    expected = [("status", '"first"'), ("status", '"second"'), ("completed", None)]
    assert [(each.type, each.data) for each in job.events()] == expected
    expire_output(job.driver)
    late = job.follow()
    assert (late.has_gap, late.status, late.state) == (False, "second", "completed")


def test_the_end_of_a_dead_job_is_outdated_by_a_retry(job: Writer) -> None:
    """A late follower reads past the first end."""
    job.write("first")
    job.settle("dead", "boom")
    assert (job.follow().text(), job.follow().state) == ("", "dead")
    job.driver.do("job.retry", "q", [job.id])
    assert job.follow().state is None
    job.claim()
    job.write("second")
    job.complete()
    assert (job.follow().text(), job.follow().state) == ("second", "completed")


def test_a_follower_that_begins_after_retention_gets_a_gap_the_status_and_the_end(
    job: Writer,
) -> None:
    """That holds while the job runs, and after its end."""
    job.do("note", [], [], '"busy"')
    job.write("old")
    expire_output(job.driver)
    job.write("new", batch=1)
    late = job.follow()
    assert (late.has_gap, late.text(), late.status, late.state) == (True, "new", "busy", None)
    job.complete()
    expire_output(job.driver)
    assert not job.events()
    late = job.follow()
    assert (late.has_gap, late.text(), late.status, late.state) == (True, "", "busy", "completed")


def test_retention_of_output_does_not_concern_other_readers(job: Writer) -> None:
    """They get no `Compacted`, and retention is idle once all output is gone."""
    driver = job.driver
    assert not isinstance(driver.do("group.define", "all", ">", 1, "earliest", 0), Rejection)
    job.write("text")
    expire_output(driver)
    assert not job.events(), "the group does not hold it back"
    assert retention.compacted(driver.connection, ">", 1) is None
    assert retention.compacted(driver.connection, OUTPUT_TOPIC, 1) is not None
    for _ in range(2):
        driver.do("put", "k", b"")
    assert not retention.is_due(driver.connection, driver.wall_ms + 2 * OUTPUT_KEEP_MS)


def test_a_wait_for_all_events_ignores_output(job: Writer) -> None:
    """The index of waits follows the rule for wildcards."""
    job.do("wait", "all", [["event", ">", None, job.driver.machine.revision, None]], None)
    job.write("text", "a")
    assert select(job.driver, "count(*) FROM workflow_matches") == 0


def test_an_erasure_of_the_job_reaches_its_output_and_what_it_still_writes(job: Writer) -> None:
    """The text, the status and the names of steps are gone, and readers see a gap."""
    driver = job.driver
    job.do("note", [], [], '"secret status"')
    job.write("secret text", "secret step")
    erase(driver, job.id)
    assert job.write("secret again", "secret step", batch=1) is True
    assert "secret" not in repr(job.events())
    assert job.follow().has_gap


def test_the_rows_are_deleted_with_the_job(job: Writer) -> None:
    """That includes its open epochs."""
    job.write("text")
    job.driver.do("queue.remove", "q")
    assert not (job.driver.rows()["job_outputs"])
    assert not (job.driver.rows()["job_epochs"])
    assert job.driver.do("job.follow", "q", job.id).code == "unknown_queue"


def test_removing_a_queue_ends_the_followers_of_its_unfinished_jobs(job: Writer) -> None:
    """They drop what a running job has written. A job that has ended gets no second end."""
    driver = job.driver
    job.write("text")
    waiting, ended, _ = (driver.do("job.submit", "q", "flow", b"")[0] for _ in range(3))
    for job_id in (waiting, ended):
        driver.do("job.follow", "q", job_id)
    driver.do("job.cancel", "q", [ended])
    before = len(job.events())
    driver.do("queue.remove", "q")
    expected = [(job.id, "drop"), (job.id, "cancelled"), (waiting, "cancelled")]
    assert [(each.id, each.type) for each in job.events()[before:]] == expected


def test_a_held_upgrade_refuses_output() -> None:
    """A member of the last release could not apply it."""
    assert Writer(Driver(version=15)).write("text") == "unknown_operation"


def test_the_default_retention_is_not_listed_and_returns_when_a_rule_is_deleted(
    job: Writer,
) -> None:
    """Following a job, as the dashboard does, leaves the rules as the operator has set them."""
    driver = job.driver

    def patterns() -> list[str]:
        return [rule["pattern"] for rule in retention_rules.listing(driver.connection)]

    job.follow()
    assert not patterns()
    assert driver.do("retention.delete", OUTPUT_TOPIC).code == "unknown_rule"
    assert driver.do("retention.set", OUTPUT_TOPIC, None) is True
    job.write("text")
    expire_output(driver)
    assert (patterns(), job.follow().text()) == ([OUTPUT_TOPIC], "text")
    assert driver.do("retention.delete", OUTPUT_TOPIC) is True
    assert not patterns()
    expire_output(driver)
    assert not job.events()
    assert not driver.rows()["retention_rules"], "the default rule is deleted with the last output"


def test_an_erasure_of_an_ancestor_reaches_the_output_of_a_deleted_job(job: Writer) -> None:
    """Its origin and its submission are gone by then, so only its output can name the ancestor."""
    driver = job.driver
    job.spawn(1)
    driver.do("group.join", "job.kids", "w", 3_600_000)
    token, _, ((child, *_),) = driver.do("group.fetch", "job.kids", "w", 1, 1)
    assert driver.do("job.output", "kids", child, token, "", 0, 0, '["secret"]') is True
    driver.do("queue.remove", "kids")
    origin_table.forget(driver.connection, child)
    driver.do("retention.set", "hooks.job.*", 1)
    driver.wall_ms += 1_000
    driver.do("retention.trim", 100)
    assert "secret" in repr(job.events())
    erase(driver, job.id)
    assert "secret" not in repr(job.events())
