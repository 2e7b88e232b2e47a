"""Finished jobs and runs stay for their `keep`, and the oldest lose their details to a limit."""

from typing import Any

import msgpack
import pytest

from cluster.core.access.event_permissions import needs_for_event, needs_for_job
from hooks.attempts.job_submission import EVENT_TYPE
from pubsub.group_state import job_retention, job_tables
from pubsub.jobs import changes, listing, queues, trimming
from tests.cluster.features.erasure.stored_secret import erase
from tests.cluster.features.workflows.journal_state import drain, select
from tests.harness.entries import Driver
from tremula.jobs.options import EVENT_HEADER, parse_job_options
from tremula.jobs.retention import with_window
from tremula.runtime.api.delivery import to_delivery
from tremula.values.rejection import Rejection

HOUR = 3_600_000
DAY = 24 * HOUR
GROUP = "job.q"
RESULT = '"' + "r" * 1_000 + '"'


class Cluster:
    """A state machine with one worker, which has the workflow `flow` and the job `task`."""

    def __init__(self, flow: dict[str, Any] | None = None, version: int = 16) -> None:
        self.driver = Driver(version=version)
        self.do = self.driver.do
        self.do("queue.define", "q")
        self.do("group.join", GROUP, "w", HOUR)
        if version >= 16:
            options = {"flow": {"keep_ms": 30 * DAY} if flow is None else flow}
            options["task"] = {"keep_ms": DAY}
            functions = [{"name": name, "options": each} for name, each in options.items()]
            assert self.do("job.define", "q", "w", functions) == {}

    def start(self, run_id: str, **given: Any) -> tuple[int, bool]:
        given = with_window({"unique_key": f"flow/{run_id}", **given})
        headers = given.pop("headers", None)
        options = parse_job_options(given, "flow", b"")
        job_id, is_new = self.do("job.submit", "q", "flow", b"input", None, headers, options)
        return job_id, is_new

    def finish(self, verdict: str = "ack", argument: Any = RESULT, *, steps: int = 2) -> None:
        token, _, ((job_id, _, *begun),) = self.do("group.fetch", GROUP, "w", 1, 1)
        if steps and not begun:
            self.do("workflow.begin", GROUP, job_id, token)
        for number in range(steps):
            self.do("workflow.step", GROUP, job_id, token, [], f"s{number}", False, 0, RESULT)
        assert self.do("group.settle", GROUP, "w", [[job_id, token, verdict, argument]], []) == []
        self.driver.wall_ms += 1

    def run(self, run_id: str, **options: Any) -> int:
        job_id, is_new = self.start(run_id, **options)
        assert is_new
        self.finish()
        return job_id

    def job(self, name: str = "task", **options: Any) -> int:
        job_id, _ = self.do("job.submit", "q", name, b"input", None, None, options or None)
        self.finish(steps=0)
        return int(job_id)

    def wait(self, wait_ms: int = 0) -> None:
        """Let time pass, and run the leader's timers until they rest."""
        driver = self.driver
        driver.wall_ms += wait_ms
        while (due := changes.next_due(driver.connection)) is not None and due <= driver.wall_ms:
            assert self.do("job.due", driver.wall_ms), "the timer would spin"
        drain(driver)
        sums = "total(id_bytes), total(details_bytes) FROM job_retention"
        assert job_retention.load_budget(driver.connection)[1:] == select(driver, sums)
        counts = (
            "(SELECT total(jobs) FROM job_trimmed_counts), (SELECT total(bytes) FROM job_queues)"
        )
        actual = "total(size_bytes = 0), total(size_bytes) FROM jobs"
        assert select(driver, counts) == select(driver, actual)

    def status(self, *job_ids: int) -> list[str]:
        shown = [listing.show(self.driver.connection, "q", each) for each in job_ids]
        return [
            "gone" if isinstance(each, Rejection) else "trimmed" if "is_trimmed" in each else "kept"
            for each in shown
        ]


def test_a_run_and_its_id_stay_for_its_keep_after_its_end() -> None:
    """A redelivery an hour after an order that took a day starts nothing."""
    cluster = Cluster()
    run, _ = cluster.start("42")
    cluster.wait(DAY)
    cluster.finish()
    job, plain = cluster.job(), cluster.job("undeclared")
    cluster.wait(2 * HOUR)
    assert cluster.status(run, job, plain) == ["kept", "kept", "gone"]
    cluster.wait(29 * DAY)
    assert cluster.status(run, job) == ["kept", "gone"]
    assert cluster.start("42") == (run, False)
    cluster.wait(DAY)
    assert cluster.start("42")[1]
    assert select(cluster.driver, "count(*) FROM workflow_ignored_starts") == 0


@pytest.mark.parametrize(
    ("flow", "queue_ms", "given", "free_after_ms", "status"),
    [
        ({}, HOUR, {}, DAY, "gone"),
        ({"keep_ms": 60_000}, HOUR, {}, 60_000, "gone"),
        ({"keep_ms": 60_000}, HOUR, {"unique": "2d"}, 2 * DAY, "gone"),
        (None, 3 * DAY, {}, 3 * DAY, "gone"),
        (None, HOUR, {"unique": "2h"}, 2 * HOUR, "kept"),
        (None, HOUR, {"unique": "24h"}, DAY, "kept"),
        ({"keep_ms": 9 * DAY, "unique_ms": DAY}, HOUR, {}, DAY, "kept"),
    ],
)
def test_an_explicit_keep_or_unique_decides_when_an_id_is_free(
    flow: dict[str, Any] | None,
    queue_ms: int,
    given: dict[str, Any],
    free_after_ms: int,
    status: str,
) -> None:
    """The run itself may stay longer."""
    cluster = Cluster(flow)
    cluster.do("queue.define", "q", {"keep_ms": queue_ms})
    run = cluster.run("42", **given)
    cluster.wait(free_after_ms - 10)
    assert cluster.start("42", **given) == (run, False)
    cluster.wait(20)
    assert cluster.status(run) == [status]
    assert cluster.start("42", **given)[1]


def test_the_budget_trims_the_oldest_but_nothing_that_is_promised() -> None:
    """Neither does it trim dead or unfinished work."""
    cluster = Cluster()
    dead, _ = cluster.start("dead")
    cluster.finish("dead", "no stock")
    runs = [cluster.run(str(number)) for number in range(4)]
    waiting, _ = cluster.start("waiting", delay="90d")
    budget = job_retention.load_budget(cluster.driver.connection)
    cluster.do("job.set_budget", budget.id_bytes + budget.details_bytes * 6 // 10)
    cluster.wait(23 * HOUR)
    assert cluster.status(*runs) == ["kept"] * 4
    cluster.wait(2 * HOUR)
    assert cluster.status(*runs) == ["trimmed", "trimmed", "kept", "kept"]
    cluster.do("job.set_budget", 0)
    cluster.wait()
    assert cluster.status(dead, waiting, *runs) == ["kept"] * 2 + ["trimmed"] * 4
    assert select(cluster.driver, "DISTINCT run FROM workflow_entries") == dead


def test_a_trimmed_run_keeps_its_id_outcome_and_times() -> None:
    """A client that waits for its result gets an error, and never None."""
    cluster = Cluster()
    run = cluster.run("42", tags=["payment-7"])
    connection = cluster.driver.connection
    before: Any = listing.show(connection, "q", run)
    cluster.do("job.set_budget", 0)
    cluster.wait(2 * DAY)
    lost = {"size_bytes": 0, "payload": b"", "policy": {}, "result": None, "is_trimmed": True}
    assert listing.show(connection, "q", run) == before | lost
    refusal: Any = listing.outcome_of(connection, "q", run)
    assert refusal.code == "job_trimmed"
    assert cluster.start("42") == (run, False)
    assert cluster.do("workflow.signal", "q", "s", b"", None, None, "flow/42").code == "run_ended"
    cluster.wait(30 * DAY)
    assert select(cluster.driver, "count(*) FROM workflow_runs") == 0


def test_only_reserved_ids_stay_if_the_ids_alone_exceed_the_budget() -> None:
    """The other ids are deleted oldest first."""
    cluster = Cluster()
    run = cluster.run("42")
    jobs = [cluster.job() for _ in range(3)]
    cluster.do("job.set_budget", job_retention.load_budget(cluster.driver.connection).id_bytes - 1)
    cluster.wait(2 * HOUR)
    assert cluster.status(run, *jobs) == ["kept", "gone", "trimmed", "trimmed"]
    cluster.do("job.set_budget", 0)
    cluster.wait(DAY)
    assert cluster.status(run, *jobs) == ["trimmed", "gone", "gone", "gone"]


@pytest.mark.parametrize("flow", [None, {}], ids=["keep", "plain"])
def test_the_count_limit_takes_the_oldest_and_frees_no_id(
    monkeypatch: pytest.MonkeyPatch, flow: dict[str, Any] | None
) -> None:
    """Trimmed jobs count neither there nor towards a full queue."""
    monkeypatch.setattr(trimming, "JOBS_FINISHED_MAX", 2)
    monkeypatch.setattr(queues, "JOBS_MAX", 3)
    cluster = Cluster(flow)
    job_ids = []
    for finish in (
        lambda: cluster.run("42"),
        lambda: cluster.job("undeclared", unique_key="once", unique_ms=HOUR),
        lambda: cluster.job("undeclared", unique_key="until it ends"),
        cluster.job,
        cluster.job,
    ):
        job_ids.append(finish())
        cluster.wait()
    assert cluster.status(*job_ids) == ["trimmed", "trimmed", "gone", "kept", "kept"]
    assert cluster.start("42") == (job_ids[0], False)
    cluster.wait(31 * DAY)
    assert cluster.status(*job_ids) == ["gone"] * 5


def test_the_count_limit_spares_what_is_promised(monkeypatch: pytest.MonkeyPatch) -> None:
    """A day of jobs must not cost an older run the result that its queue has promised."""
    monkeypatch.setattr(trimming, "JOBS_FINISHED_MAX", 2)
    cluster = Cluster()
    job_ids = [cluster.run("42"), cluster.job()]
    cluster.wait(2 * HOUR)
    job_ids.append(cluster.job())
    cluster.wait()
    assert cluster.status(*job_ids) == ["kept", "trimmed", "kept"]


def test_a_trimmed_event_needs_the_grants_that_it_needed() -> None:
    """Its topic and key stay, but not its payload."""
    cluster = Cluster()
    revision = cluster.do("publish", "orders.placed", "ann", b"secret")
    (event,) = (each for each in cluster.driver.events() if each.revision == revision)
    payload = msgpack.packb([to_delivery(event).to_wire(), 0])
    job_id, _ = cluster.do("job.submit", "q", "task", payload, EVENT_TYPE)
    cluster.finish(steps=0)
    cluster.do("job.set_budget", job_retention.load_budget(cluster.driver.connection).id_bytes)
    cluster.wait(2 * HOUR)
    trimmed: Any = job_tables.event_of(cluster.driver.connection, GROUP, job_id)
    assert (trimmed.payload, needs_for_job(trimmed)) == (b"", needs_for_event(event))


def test_entries_of_0_8_still_drop_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    """They have no `keep` either."""
    monkeypatch.setattr(job_retention, "JOBS_FINISHED_MAX", 1)
    cluster = Cluster(version=15)
    job_ids = cluster.job(), cluster.job()
    cluster.wait()
    assert cluster.status(*job_ids) == ["kept", "gone"]
    refusal = cluster.do("job.define", "q", "w", [{"name": "flow", "options": {"keep_ms": 1}}])
    assert refusal.detail == 'job.define: flow: there is no option "keep_ms"'


def test_ignored_starts_are_counted() -> None:
    """The ignored start of an event counts even before the run has begun."""
    cluster = Cluster()
    cluster.start("42")
    cluster.start("42", headers={EVENT_HEADER: "7"})
    cluster.finish()
    cluster.start("42")
    counted = select(cluster.driver, "starts, last_ms FROM workflow_ignored_starts")
    assert counted == (2, cluster.driver.wall_ms)
    assert cluster.driver.machine.job_statistics.series["q", "flow"].ignored_starts == 2


def test_erasing_and_removing_cover_trimmed_runs() -> None:
    """The counters stay right."""
    cluster = Cluster()
    run = cluster.run("42", tags=["ann@example.org"])
    cluster.do("job.set_budget", 0)
    cluster.wait(2 * DAY)
    erase(cluster.driver, None, run)
    cluster.wait()
    assert cluster.status(run) == ["trimmed"]
    assert select(cluster.driver, "count(*) FROM job_tags") == 0
    assert cluster.do("queue.remove", "q") == 0
    cluster.wait()
    assert job_retention.load_budget(cluster.driver.connection) == (0, 0, 0)


@pytest.mark.parametrize(
    ("flow", "expected"), [(None, "kept for 30d: see the `keep`"), ({}, "for 1h, and a run with")]
)
def test_the_error_for_a_missing_run_says_how_long_runs_are_kept(
    flow: dict[str, Any] | None, expected: str
) -> None:
    """And how to change that."""
    cluster = Cluster(flow)
    assert expected in cluster.do("workflow.signal", "q", "s", b"", None, None, "flow/42").detail


@pytest.mark.parametrize("value", [-1, "1d", True, 367 * DAY])
def test_a_bad_keep_or_budget_is_rejected(value: Any) -> None:
    """Any client can send them."""
    cluster = Cluster()
    functions = [{"name": "flow", "options": {"keep_ms": value}}]
    assert cluster.do("job.define", "q", "w", functions).code == "malformed"
    assert cluster.do("job.set_budget", [value]).code == "malformed"
