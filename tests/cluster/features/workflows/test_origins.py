"""The origins of runs in the state machine: forgery, runs of format 11, and erasure."""

from typing import Any

import pytest

from cluster.core.access.group_permissions import needs_for_editing
from cluster.core.access.permissions import needs_of_handled
from cluster.core.access.redaction import redact
from cluster.core.access.rules import may_read_origin
from cluster.core.machine.access.grants import first_missing, parse
from cluster.core.machine.operations import VERSION
from cluster.features.vetoes.proposed_changes import ABSENT, delivery_of, items_of
from cluster.features.workflows.origins import origin_of
from hooks.vetoes.rule import question_header
from pubsub import log
from pubsub.group_state.job_tables import event_of
from tests.cluster.features.erasure.stored_secret import (
    SECRET,
    VALUE,
    WRITES,
    erase,
    fail,
    tables_with_secret,
    with_handler,
)
from tests.cluster.features.workflows.journal_state import drain, select
from tests.harness.entries import Driver
from tremula.errors import Forbidden
from tremula.jobs.options import EVENT_HEADER, PARENT_HEADER
from tremula.requests import REQUESTS
from tremula.values import exact_json

FORGED = {EVENT_HEADER: "0", PARENT_HEADER: "1", "job-timeout_ms": "1", "job-title": "mine"}
SESSION_MS = 3_600_000


def submission(queue: str, headers: Any = None, options: Any = None) -> list[Any]:
    return ["job.submit", [queue, "flow", VALUE, None, headers, options]]


class Attempt:
    """Leases the next job of a queue, in a session that keeps the results."""

    def __init__(self, driver: Driver, queue: str) -> None:
        self.driver = driver
        self.queue = queue
        self.group = f"job.{queue}"
        driver.do("group.join", self.group, queue, SESSION_MS)
        self.token, _, ((self.id, *_),) = driver.do("group.fetch", self.group, queue, 1, 1)
        self.begun = self.do("begin", client=driver.do("session.open"), seq=1)

    def do(self, name: str, *args: Any, **session: int) -> Any:
        return self.driver.do(f"workflow.{name}", self.group, self.id, self.token, *args, **session)

    def spawn(self, queue: str) -> Attempt:
        self.do("spawn", [[self.id, [submission(queue, FORGED, {"tags": [SECRET]})]]], queue, 0, 1)
        return Attempt(self.driver, queue)

    def restart(self, headers: Any = None) -> Any:
        return self.do("restart", [[self.id, [submission(self.queue, headers)]]], [])

    def quote_secret(self) -> None:
        self.do("step", [], f"greet {SECRET}", False, 0, f'"{SECRET}"')
        self.do("wait", "reply", [["event", "replied", SECRET, None, None]])
        if self.driver.version >= 12:
            assert self.do("note", [], [["reply", SECRET]], f'"{SECRET}"') is True

    def die(self) -> None:
        verdict = [self.id, self.token, "dead", SECRET]
        assert self.driver.do("group.settle", self.group, self.queue, [verdict], []) == []

    def discard(self) -> None:
        assert self.driver.do("group.discard", self.group, [self.id]) == 1

    def headers(self) -> Any:
        job = event_of(self.driver.connection, self.group, self.id)
        assert job is not None
        return self.driver.machine.jobs.for_worker(job).headers


def handle(driver: Driver, revision: int, header: str, run_id: str = "k") -> Attempt:
    """Complete an event with the effect that `on=` returns."""
    token = select(driver, "token FROM group_partitions")
    effect = submission("q", {EVENT_HEADER: header}, {"unique_key": f"flow/{run_id}"})
    progress = [0, token, 0, [revision], False, 1, []]
    units = [[0, revision, [effect]]]
    assert driver.do("group.checkpoint", "hook.h", "a/1", [progress], units) == []
    return Attempt(driver, "q")


def start_by_write(version: int = VERSION, run_id: str = "k") -> tuple[Driver, int, Attempt]:
    driver = Driver(version=version)
    driver.do("group.define", "hook.h", WRITES, 1, "earliest", 0)
    driver.do("group.join", "hook.h", "a/1", SESSION_MS)
    driver.do("put", "k", VALUE)
    revision = driver.machine.revision
    driver.do("delete", "k")
    return driver, revision, handle(driver, revision, f"{revision} k", run_id)


def trim_log(driver: Driver) -> None:
    driver.do("group.leave", "a/1")
    assert driver.do("group.remove", "hook.h") is True
    driver.do("retention.set", ">", 1_000, None, None)
    newest = driver.machine.revision
    driver.wall_ms += 10_000
    driver.do("publish", "later", None, b"")
    for _ in range(5):
        driver.do("retention.trim", 100)
    assert log.event_at(driver.connection, newest) is None


def upgrade(driver: Driver) -> None:
    driver.version = VERSION
    driver.no_op()
    drain(driver)


@pytest.mark.parametrize("version", [11, VERSION])
def test_a_submitter_cannot_claim_an_origin(version: int) -> None:
    """Neither headers nor a causation id count, and an erasure does not follow them."""
    driver = Driver(version=version)
    revision = driver.do("publish", "paid", None, b"")
    name, args = submission("q", {**FORGED, EVENT_HEADER: str(revision), PARENT_HEADER: "9"})
    driver.do(name, *args, meta=[revision, revision, 0, None])
    run = Attempt(driver, "q")
    assert run.headers() == {"job-title": "mine"}
    upgrade(driver)
    assert run.do("begin")[5] is None
    erase(driver, None, revision)
    assert "job_contents" in tables_with_secret(driver)


def test_no_request_changes_an_origin() -> None:
    """The headers of children, of a step's jobs, of a restart and of an edit are all ignored."""
    driver, revision, run = start_by_write()
    assert run.begun[5] == revision
    child = run.spawn("kids")
    assert child.begun[5] is None
    assert child.headers() == {PARENT_HEADER: str(run.id), "job-title": "mine"}
    run.do("step", [[run.id, [submission("other", FORGED)]]], "submit", False, 0)
    assert Attempt(driver, "other").headers() == {"job-title": "mine"}
    run.restart(FORGED)
    assert run.headers() == {EVENT_HEADER: f"{revision} k", "job-title": "mine"}
    run.die()
    assert driver.do("dlq.edit", "job.q", run.id, b"") is True
    assert run.headers() == {EVENT_HEADER: f"{revision} k"}
    assert SECRET not in repr(driver.events()[-1])


def test_a_redrive_stands_for_its_original() -> None:
    """The handler's own header does not decide either."""
    driver = with_handler("orders")
    revision = driver.do("publish", "orders", "k", VALUE)
    fail(driver, "hook.h", revision)
    ((_, redriven),) = driver.do("dlq.redrive", "hook.h", [revision])
    run = handle(driver, redriven, "0 other")
    assert origin_of(driver.connection, run.id)[:4] == (None, revision, "orders", "k")


@pytest.mark.parametrize("version", [11, VERSION])
@pytest.mark.parametrize("is_trimmed", [False, True])
@pytest.mark.parametrize("target", ["key", "event", "run"])
def test_erasure_reaches_all_descendants_at_any_age(
    version: int, is_trimmed: bool, target: str
) -> None:
    """The run has restarted, and the link to its grandchild is deleted."""
    driver, revision, run = start_by_write(version)
    child = run.spawn("kids")
    grandchild = child.spawn("grandchildren")
    for each in (run, child, grandchild):
        each.quote_secret()
    grandchild.die()
    child.die()
    run.restart()
    run.quote_secret()
    if (version, is_trimmed, target) in ((11, True, "key"), (11, True, "run")):
        upgrade(driver)  # afterwards, only the event's revision could be reconstructed
    child.discard()
    drain(driver)
    if is_trimmed:
        trim_log(driver)
    upgrade(driver)
    erase(driver, *{"key": ["k"], "event": [None, revision], "run": [None, run.id]}[target])
    keeps_event = target == "run" and not is_trimmed
    assert tables_with_secret(driver) == ({"event_batches"} if keeps_event else set())


@pytest.mark.parametrize("is_deleted", [False, True])
def test_erasure_reaches_ids_and_journals_that_await_their_purge(is_deleted: bool) -> None:
    """An attempt that still has the value cannot write it back."""
    driver, revision, run = start_by_write(run_id=SECRET)
    name, args = submission("q", None, {"unique_key": f"flow/{SECRET}", "if_exists": "refuse"})
    assert driver.do(name, *args, client=driver.do("session.open"), seq=1).code == "job_exists"
    run.quote_secret()
    run.restart()
    if is_deleted:
        run.die()
        run.discard()
    assert {"session_messages", "session_results", "workflow_entries"} <= tables_with_secret(driver)
    erase(driver, None, revision)
    assert run.restart().code == "fenced"
    assert not tables_with_secret(driver)


def ask_and_refuse(driver: Driver, queue: str, name: str, text: str) -> None:
    """Apply what a node proposes when a rule with `ask` objects to a job or a signal."""
    args = [queue, name, f'{{"subject":"{text}"}}'.encode(), "application/json", {"subject": "x"}]
    (item,) = items_of("job.submit", args, driver.machine)
    body = exact_json.dumps(delivery_of(item, ABSENT, None, 0).exact_cloud_event("c")).encode()
    driver.do("publish", "checks", None, body, "application/json", dict([question_header(name)]))
    driver.do("veto.define", {"name": name, "operations": ["job"], "require": "false"})
    driver.do("veto.disable", name)  # so that the test's requests need no verdict
    driver.do("veto.refuse", name, "job", queue, text)


@pytest.mark.parametrize("version", [11, VERSION])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_erasure_reaches_what_rules_made_of_a_run(version: int, is_deleted: bool) -> None:
    """The first question precedes the run. Other queues keep their diagnostics."""
    driver = Driver(version=version)
    ask_and_refuse(driver, "q", "flow", SECRET)
    driver.do("veto.override", SECRET, *submission("q"))
    run = Attempt(driver, "q")
    ask_and_refuse(driver, "q", "signal", SECRET)
    ask_and_refuse(driver, "kids", "child", SECRET)
    ask_and_refuse(driver, "other", "bystander", "unrelated")
    run.spawn("kids")
    if is_deleted:
        run.die()
        run.discard()
    erase(driver, None, run.id)
    if version == 11:
        assert {"event_batches", "veto_rules"} <= tables_with_secret(driver)
    else:
        assert not tables_with_secret(driver)
    assert repr(driver.events()).count("unrelated") == 2


def test_erasing_a_child_leaves_its_relatives() -> None:
    """They have the same event."""
    driver, _, run = start_by_write()
    child, sibling = run.spawn("kids"), run.spawn("others")
    erase(driver, None, child.id)
    assert select(driver, f"id FROM job_contents WHERE instr(content, x'{VALUE.hex()}')") == [
        run.id,
        sibling.id,
    ]


def test_origins_are_deleted_with_their_last_descendant() -> None:
    """So the table does not grow."""
    driver, _, run = start_by_write()
    child = run.spawn("kids")
    child.die()
    run.die()
    for job, left in ((run, 2), (child, 0)):
        job.discard()
        drain(driver)
        assert select(driver, "count(*) FROM workflow_origins") == left


def test_a_run_that_release_0_4_restarted_is_hidden_but_keeps_its_workers() -> None:
    """The result is the same before and after the upgrade is confirmed."""
    driver, _, run = start_by_write(11)
    run.restart()
    for _ in range(2):
        grants = ("jobs.read:q", "jobs.work:q", "keys.read:k")
        allowed = [
            may_read_origin(driver.connection, [parse(each)], "q", run.id) for each in grants
        ]
        assert allowed == [False, True, True]
        upgrade(driver)


def test_a_worker_without_the_grant_gets_neither_the_run_nor_blanks_to_replay() -> None:
    """It may have lost the grant after its fetch."""
    driver, _, run = start_by_write()
    grants, connection = [parse("jobs.work:q")], driver.connection
    fetched = [1, 0, [[1, event_of(connection, "job.q", run.id)]]]
    assert redact(REQUESTS["group.fetch"], ["job.q"], fetched, grants, connection)[2] == []
    timeline = {"queue": "q", "id": run.id, "state": "running"}
    shown = redact(REQUESTS["workflow.show"], ["q", run.id], timeline, grants, connection)
    assert isinstance(shown, Forbidden)


def test_a_worker_reports_only_on_runs_that_it_may_fetch() -> None:
    """Its lease includes the runs that the fetch has hidden. A child is open to its workers."""
    driver, _, run = start_by_write()
    child = run.spawn("kids")
    trim_log(driver)
    of_workers = [row for row in REQUESTS.values() if row.handles == "run"]
    assert [row.name for row in of_workers] == [
        name for name, row in REQUESTS.items() if name.startswith("workflow.") and row.is_urgent
    ]

    def missing(job: Attempt, *grants: str) -> set[str]:
        requests: list[Any] = [(row, [job.group, job.id, job.token]) for row in of_workers]
        requests.append((REQUESTS["group.settle"], [job.group, "m", [], [[job.id, ["effect"]]]]))
        return {
            str(first_missing(map(parse, grants), needs_of_handled(row, args, driver.connection)))
            for row, args in requests
        }

    assert missing(run) == {"keys.read:"}
    assert missing(run, "keys.read:k") == missing(child) == {"None"}


def test_editing_a_run_needs_the_grant_for_its_event() -> None:
    """The denial does not name the key."""
    driver, _, run = start_by_write()
    run.die()
    needs = list(needs_for_editing("job.q", run.id, driver.connection))
    grants = [parse("jobs.manage:q"), parse("jobs.submit:q")]
    assert str(first_missing(grants, needs)) == "keys.read:"
    assert first_missing([*grants, parse("keys.read:k")], needs) is None
