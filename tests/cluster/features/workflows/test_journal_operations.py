"""Workflows in the state machine: races, paging, limits, retention and erasure."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import operations
from cluster.core.machine.weights import weigh
from cluster.core.raft.proposals import Proposals
from cluster.features.stuck.jobs import all_reports
from cluster.features.workflows import journal, lifecycle, node_plugin, signals
from cluster.features.workflows.wait_index import WaitIndex
from tests.cluster.features.erasure.stored_secret import SECRET, VALUE, erase, tables_with_secret
from tests.cluster.features.workflows.journal_state import drain, select
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula.jobs.options import EVENT_HEADER
from tremula.limits.workflows import CHILDREN_STARTED_MAX, ENTRIES_WAITING_MAX, WORKFLOW_SLICE_MAX


def complete_child(driver: Driver, result: str) -> int:
    driver.do("group.join", "job.kids", "k", 3_600_000)
    token, _, ((job_id, _),) = driver.do("group.fetch", "job.kids", "k", 1, 1)
    driver.do("group.settle", "job.kids", "k", [[job_id, token, "ack", result]], [])
    return int(job_id)


def test_a_step_applies_once_and_only_under_its_lease() -> None:
    """A repeated step changes nothing, and an earlier or expired token is refused."""
    run = Worker(driver := Driver())
    assert run.step("a") == run.step("a") == [1, "completed"]
    run.settle("nack", [0, "crashed"])
    run.claim()
    assert driver.do("workflow.step", "job.q", run.id, run.token - 1, [], "b", 0, 0)[0] == "fenced"
    run.step("c")
    assert select(driver, "attempt FROM jobs") == 1
    driver.elapsed_ms += 600_000
    assert run.step("d").code == "fenced"
    assert [event.key for event in driver.events() if event.topic == "did"] == ["a", "c"]


def test_a_fetch_begins_only_the_lone_run_of_a_known_workflow() -> None:
    """It can then clean up after its first step. A job without a journal ends the shortcut."""
    first = Worker(driver := Driver())
    first.step("a")
    second = Worker(driver)
    second.step("a"), first.settle("ack", None), second.settle("ack", None)
    lone = Worker(driver)
    driver.do("job.cancel", "q", [lone.id])
    assert [lone.step("a")[1], lone.step("clean")[1]] == ["cancelled", "completed"]
    lone.settle("ack", None)
    Worker(driver).settle("ack", None)
    assert lone.begun
    assert first.begun == second.begun == Worker(driver).begun == []


def test_the_end_of_a_job_wakes_its_waiters() -> None:
    """They need not poll."""
    run, woken = Worker(driver := Driver()), []
    driver.machine.job_waiters[run.id] = [lambda: woken.append(run.state)]
    run.step("a"), run.settle("ack", None)
    assert woken == ["completed"]


def test_an_entry_ends_a_bounded_number_of_children() -> None:
    """The settlements of many workers do not add up to one long apply."""
    proposals, items = Proposals(weigh=weigh), [[job_id, 1, "ack", "1"] for job_id in range(100)]
    for _ in range(30):
        proposals.add(operations.pack(0, 0, "group.settle", ["job.q", "w", items, []]), None)
    assert len(proposals.take(1_000, 1 << 20)) == 2


@pytest.mark.parametrize("moment", ["before", "same entry", "before suspension", "after restart"])
def test_an_event_is_received_whenever_it_arrives(moment: str, tmp_path: Path) -> None:
    """No position of the event relative to the wait and the suspension loses it."""
    run = Worker(driver := Driver(tmp_path / "state.db"))
    event = operations.pack(0, 0, "publish", ["paid", "k", b""])
    args = ["job.q", run.id, run.token, "w", [["event", "paid", "k", run.id, None]]]
    driver.entry(*[event] * (moment == "before"))
    driver.entry(*[event] * (moment == "same entry"), operations.pack(0, 0, "workflow.wait", args))
    driver.entry(*[event] * (moment == "before suspension"))
    if moment != "before":
        run.settle()
        driver.reopen()
        driver.entry(*[event] * (moment == "after restart"))
        assert run.state == "ready"
    assert select(driver, "state FROM workflow_entries") == "completed"
    driver.connection.close()


@pytest.mark.slow
def test_a_broadcast_wakes_in_slices_and_other_writes_cost_no_query() -> None:
    """Waits whose event is still being delivered do not time out."""
    driver, count = Driver(), 2 * WORKFLOW_SLICE_MAX + 1
    for _ in range(count):
        (run := Worker(driver)).wait("hooks.kv.*", "go", 5)
        run.settle()
    samples = list(node_plugin._collect(driver.connection, 0, 0))
    assert ("tremula_workflow_waiting_runs", ("q",), count) in samples
    statements: list[str] = []
    driver.connection.trace_v2(1, lambda event: statements.append(event["sql"]))
    driver.do("put", "other", b"")
    assert statements
    assert "workflow" not in repr(statements)
    driver.do("put", "go", b"")
    driver.wall_ms += 10
    assert drain(driver) == 2
    assert select(driver, "count(*) FROM workflow_entries WHERE state = 'completed'") == count
    driver.do("put", "other", b"")
    assert not driver.machine.states[WaitIndex].keys


def test_a_gap_in_the_log_fails_the_wait_until_a_retry() -> None:
    """Retention may have removed the event, which must not look like a timeout."""
    run = Worker(driver := Driver())
    driver.do("publish", "paid", "k", b"")
    driver.do("retention.set", "paid", 1_000, None, None)
    driver.wall_ms += 3_600_000
    for _ in range(3):
        driver.do("retention.trim", 100)
    assert run.wait("paid", "k")[1] == "failed"
    run.do("abort", ["paid"])
    run.settle("dead", "gap")
    driver.do("job.retry", "q", [run.id])
    run.claim()
    assert run.wait("paid", "k")[1] == "waiting"


@pytest.mark.parametrize("has_later_step", [False, True])
@pytest.mark.parametrize("ending", ["timed_out", "completed"])
def test_a_wait_with_a_gap_pauses_instead_of_timing_out(has_later_step: bool, ending: str) -> None:
    """It is reported until an operator continues the run, or the event is published again."""
    run = Worker(driver := Driver())
    driver.do("publish", "paid", "k", b"")
    driver.do("retention.set", "paid", 1_000, None, None)
    driver.wall_ms += 3_600_000
    for _ in range(3):
        driver.do("retention.trim", 100)
    if has_later_step:
        run.step("remind")
    run.wait("paid", "k", 1_000)
    run.settle()
    driver.wall_ms += 2_000
    drain(driver)

    def outcome() -> tuple[str, bool]:
        reports = str([*all_reports(driver.connection, [])])
        return select(driver, "state FROM workflow_entries WHERE kind = 'wait'"), "pause" in reports

    assert outcome() == ("waiting", True)
    if ending == "timed_out":
        driver.do("job.retry", "q", [run.id])
    else:
        driver.do("publish", "paid", "k", b"")
    drain(driver)
    assert (outcome(), run.state) == ((ending, False), "ready")


@pytest.mark.parametrize("version", [14, 15])
def test_more_entries_can_be_fatal_since_version_15(version: int) -> None:
    """Older entries keep their limit."""
    run = Worker(Driver(version=version))
    result = run.do("abort", ["step"] * (ENTRIES_WAITING_MAX + 1), False)
    assert (result is True) == (version == 15)


@pytest.mark.parametrize("end", [("job.cancel", "q", [1], 0), ("queue.remove", "q")])
def test_nothing_outlives_a_run(end: tuple[Any, ...]) -> None:
    """Its children are cancelled and its rows deleted, in slices."""
    run = Worker(driver := Driver())
    run.spawn(CHILDREN_STARTED_MAX), run.wait("paid"), run.signal(), run.settle()
    driver.do(*end)
    assert drain(driver) > 1
    assert select(driver, "count(*) FROM jobs WHERE ended_ms IS NULL") == 0
    driver.wall_ms += 3_600_000
    driver.do("job.due", driver.wall_ms)
    drain(driver)
    assert not [name for name, rows in driver.rows().items() if rows and "workflow" in name]


def test_the_join_fires_if_the_childrens_queue_is_removed() -> None:
    """A deleted child counts as cancelled, and the outcome of an ended one stays."""
    run = Worker(driver := Driver())
    run.spawn(2), run.settle(), complete_child(driver, "1")
    assert run.state == "scheduled"
    driver.do("queue.remove", "kids")
    drain(driver)
    assert run.state == "ready"
    assert select(driver, "state, completed, failed FROM workflow_entries") == ("failed", 1, 1)


def test_limits_are_refused_and_a_restart_lifts_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each refusal names its limit."""
    monkeypatch.setattr(journal, "JOURNAL_ENTRIES_MAX", 3)
    monkeypatch.setattr(journal, "JOURNAL_BYTES_MAX", 500)
    monkeypatch.setattr(lifecycle, "JOURNAL_BYTES_MAX", 500)
    monkeypatch.setattr(signals, "SIGNALS_MAX", 1)
    run = Worker(driver := Driver())
    assert run.signal() == run.id
    assert "1 buffered signals" in run.signal().detail
    assert "65536 bytes" in run.signal(bytes(70_000)).detail
    assert "100000 children" in run.do("spawn", [], "many", 0, 100_001).detail
    refusal = [[run.id, [["hook.refuse", ["forbidden", ""]]]]]
    assert run.do("spawn", refusal, "other", 0, 1).code == "malformed", "as in release 0.5"
    run.spawn(1), complete_child(driver, "1" * 500), run.step("a"), run.step("b")
    assert "does not fit" in select(driver, "error FROM workflow_children")
    assert "3 entries" in run.step("c").detail
    run.do("restart", [[run.id, [["job.submit", ["q", "flow", b"", None, None, None]]]]], [])
    assert run.step("a", "1" * 500)[1] == "completed"
    assert "500 bytes" in run.step("b").detail
    drain(driver)
    assert select(driver, "count(*) FROM workflow_entries") == 2
    assert select(driver, "count(*) FROM workflow_signals") == 1


@pytest.mark.parametrize("version", [11, operations.VERSION])
def test_erasure_reaches_a_run_and_its_children(version: int) -> None:
    """Results, errors, and received and buffered signals are all erased."""
    revision = (driver := Driver(version=version)).do("publish", "created", "k", VALUE)
    run = Worker(driver, VALUE, {EVENT_HEADER: str(revision)})
    run.step("a", f'"{SECRET}"'), run.step("b", None, SECRET), run.signal(VALUE), run.signal(VALUE)
    run.do("wait", "s", [["signal", "s", None, None, None]])
    run.spawn(2, VALUE), complete_child(driver, SECRET)
    assert len([name for name in tables_with_secret(driver) if "workflow" in name]) == 3
    erase(driver, None, revision)
    if version > 11:  # which no longer trusts the header
        erase(driver, None, run.id)
    assert not tables_with_secret(driver)


def test_erasing_a_value_or_a_child_reaches_only_its_copy() -> None:
    """The rest of the journal stays."""
    run = Worker(driver := Driver())
    run.step("a", "7"), run.wait("hooks.kv.*", "k"), run.spawn(1)
    driver.do("put", "k", VALUE), driver.do("delete", "k")
    erase(driver, None, complete_child(driver, SECRET))
    assert "workflow_entries" in tables_with_secret(driver)
    erase(driver, "k")
    assert not tables_with_secret(driver)
    assert select(driver, "result FROM workflow_entries WHERE name = 'a'") == "7"


@pytest.mark.parametrize("is_quick", [False, True])
def test_a_gap_before_the_request_does_not_fail_the_wait_for_its_reply(is_quick: bool) -> None:
    """Another customer's event was trimmed. A reply from before the step's commit still counts."""
    run = Worker(driver := Driver())
    driver.do("publish", "paid", "unrelated", b"")
    driver.do("retention.set", "paid", 1_000, None, None)
    driver.wall_ms += 3_600_000
    for _ in range(3):
        driver.do("retention.trim", 100)
    driver.do("publish", "paid", "k" if is_quick else "unrelated", b"")
    run.step("request")
    assert run.wait("paid", "k")[1] == ("completed" if is_quick else "waiting")


def test_an_interrupted_wait_gives_its_signal_back() -> None:
    """It goes ahead of newer signals."""
    run, source = Worker(driver := Driver()), [["signal", "s", None, None, None]]
    run.do("wait", "first", source), run.signal(b"older"), run.signal(b"newer")
    run.do("interrupt", "first", "wait", None, 0, [0, True, False, True, []])
    run.do("wait", "second", source)
    assert b"older" in select(driver, "event FROM workflow_entries WHERE event NOT NULL")
    assert b"newer" in select(driver, "event FROM workflow_signals")


@pytest.mark.parametrize("version", [14, operations.VERSION])
def test_an_optional_signal_is_dropped_only_without_a_run(version: int) -> None:
    """The write beside it commits. An older entry refuses both."""
    driver = Driver(version=version)
    run = Worker(driver)

    def pay(run_id: int, *optional: object) -> str | None:
        signal = ["workflow.signal", "q", "paid", b"", None, None, run_id, *optional]
        return getattr(driver.do("batch", [["increment", "paid"], signal]), "code", None)

    if version == 14:
        assert [pay(run.id), pay(run.id, True)] == [None, "malformed"]
        return
    assert [pay(run.id, True), pay(run.id, 1)] == [None, "malformed"]
    assert select(driver, "count(*) FROM workflow_signals") == 1
    run.settle("ack", None)
    assert [pay(run.id, False), pay(999)] == ["run_ended", "unknown_job"]
    assert [pay(run.id, True), pay(999, True)] == [None, None]
    assert driver.do("increment", "paid", 0)[1] == b"3"
