"""A run's call in the state machine: it commits if, and only if, its entry completes."""

from typing import Any

import pytest

from tests.cluster.features.erasure.stored_secret import SECRET, erase, tables_with_secret
from tests.cluster.features.handlers.calls.scenarios import commit, deploy
from tests.cluster.features.workflows.journal_state import drain, select
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula import Effect, put
from tremula.limits.workflows import CALL_RETRY_MS

DETAILS = [0, False, False, False, []]
CLEANUP = [0, False, True, False, []]
TIMEOUT_MS = 2_000


@pytest.fixture
def run() -> Worker:
    driver = Driver()
    deploy(driver, "h")
    return Worker(driver)


def call(run: Worker, handler: str = "h", details: Any = DETAILS) -> Any:
    operation = ["hook.call", ["t", "k", b"", None, None, handler, TIMEOUT_MS]]
    return run.do("call", [[run.id, [operation]]], "c", details)


def finish(run: Worker, result: str = "1", which: str = "max") -> bool:
    """Let the hook return, and report whether its write was applied."""
    call_id = select(run.driver, f"{which}(id) FROM calls")
    outcome = Effect("call.finish", (call_id, "returned", result.encode(), "application/json"))
    commit(run.driver, "h", outcome, put("written", b""))
    return run.driver.machine.get("written") is not None


def cancel(run: Worker) -> None:
    run.settle()
    run.driver.do("job.cancel", "q", [run.id])
    drain(run.driver)


def expire(run: Worker) -> None:
    run.driver.wall_ms += TIMEOUT_MS
    run.driver.do("call.expire", run.driver.wall_ms)


def restart(run: Worker) -> None:
    run.do("restart", [[run.id, [["job.submit", ["q", "flow", b"", None, None, None]]]]], [])


def cancel_as_dead(run: Worker) -> None:
    run.settle("dead", "boom")
    assert run.driver.do("job.cancel", "q", [run.id], None, True) == 0
    drain(run.driver)


ENDINGS = {
    "cancel as dead": cancel_as_dead,
    "cancel": cancel,
    "expire": expire,
    "restart": restart,
    "withdraw": lambda run: run.do("withdraw", "c"),
    "abandon": lambda run: run.do("call", [], "c", DETAILS),
    "interrupt": lambda run: run.do("interrupt", "c", "call", None, 0, DETAILS),
    "erase": lambda run: erase(run.driver, None, run.id),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("is_hook_first", [False, True])
def test_the_first_to_commit_decides(run: Worker, ending: str, is_hook_first: bool) -> None:
    """An entry that has stopped waiting fences its call, and nothing hides a result."""
    assert call(run) == call(run) == [1, "waiting"]
    assert select(run.driver, "calls FROM call_totals") == 0, "it takes no client's slot"
    if is_hook_first:
        finish(run)
    ENDINGS[ending](run)
    assert finish(run) == is_hook_first
    state = select(run.driver, "state FROM workflow_entries WHERE number = 1")
    assert (state == "completed") == is_hook_first
    assert select(run.driver, "count(*) FROM calls") == 1
    assert select(run.driver, "calls FROM call_totals") == 1


@pytest.mark.parametrize(
    ("request_", "arguments"), [("call", [[], "c"]), ("interrupt", ["c", "call", None, 0])]
)
def test_a_request_that_the_hook_overtakes_still_records_the_order_of_outcomes(
    run: Worker, request_: str, arguments: list[Any]
) -> None:
    """Otherwise a replay would not let a `gather` fail before its other branches go on."""
    run.do("step", [], "failed", False, 0, None, "error", None, DETAILS)
    call(run)
    finish(run)
    assert run.do(request_, *arguments, [*DETAILS[:-1], [["failed", 1]]]) == [2, "completed"]
    assert select(run.driver, "position FROM workflow_entry_details WHERE number = 1") == 1


def test_a_cancellation_spares_a_compensation(run: Worker) -> None:
    """Its result wakes the run, and a restart deletes its link."""
    call(run, details=CLEANUP)
    cancel(run)
    assert run.state == "scheduled"
    assert finish(run)
    run.claim()
    restart(run)
    drain(run.driver)
    assert select(run.driver, "count(*) FROM workflow_calls") == 0


def test_a_withdrawn_call_does_not_end_its_repetition(run: Worker) -> None:
    """Neither its late result nor its expiry reaches the entry."""
    call(run)
    run.do("withdraw", "c")
    call(run)
    assert not finish(run, which="min")
    run.driver.do("call.expire", run.driver.wall_ms)
    assert finish(run, "2")
    assert select(run.driver, "state, result FROM workflow_entries") == ("completed", "2")


@pytest.mark.parametrize("is_deployed", [False, True])
def test_a_call_waits_briefly_for_an_unknown_handler(run: Worker, is_deployed: bool) -> None:
    """A new worker may claim a run before its hooks are registered."""
    for _ in range(TIMEOUT_MS // CALL_RETRY_MS):
        assert call(run, "late") == [1, "waiting"]
        run.driver.wall_ms += CALL_RETRY_MS
        drain(run.driver)
    if is_deployed:
        deploy(run.driver, "late")
    assert call(run, "late") == [1, "waiting" if is_deployed else "failed"]


def test_erasing_a_call_erases_its_result_in_the_journal(run: Worker) -> None:
    """The result may quote the payload."""
    call(run)
    finish(run, f'"{SECRET}"')
    erase(run.driver, None, select(run.driver, "id FROM calls"))
    assert not tables_with_secret(run.driver)
