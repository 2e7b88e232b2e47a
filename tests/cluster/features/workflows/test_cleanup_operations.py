"""The marks and the rule of a run's cleanup in the state machine."""

from typing import Any

import pytest

from cluster.features.workflows import cleanups
from tests.cluster.features.workflows.journal_state import drain, select
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

CALL = [0, False, True, False, []]


def test_a_mark_precedes_its_step_and_goes_with_its_run() -> None:
    """A repeated request changes nothing, and the first entry after the handler stays."""
    run = Worker(Driver())
    for _ in range(2):
        assert run.do("cleanup", "undo", "step", [*CALL, False, []]) == [1, "ready"]
    assert run.step("undo") == [1, "completed"]
    for name in ("next", "later"):
        run.step(name, None, None, None, [*CALL, True, [1, 99]])
    assert select(run.driver, "number, swallowed_at FROM workflow_cleanups") == (1, 2)
    assert cleanups.rule_of(run.driver.connection, run.id) == (False, False, True)
    run.settle("ack", None)
    run.driver.do("queue.remove", "q")
    drain(run.driver)
    for table in ("workflow_cleanups", "workflow_cleanup_rules"):
        assert select(run.driver, f"count(*) FROM {table}") == 0


@pytest.mark.parametrize(
    ("version", "kind", "call"),
    [
        (16, "wait", CALL),
        (16, "step", [*CALL, False, ["1"]]),
        (16, "step", [*CALL, False, [1] * 101]),
        (16, "step", [-1, *CALL[1:], False, []]),
        (15, "step", CALL),
    ],
)
def test_an_invalid_mark_is_rejected(version: int, kind: str, call: Any) -> None:
    """Entry version 15 does not have the operation."""
    assert isinstance(Worker(Driver(version=version)).do("cleanup", "undo", kind, call), Rejection)


def test_entry_version_15_takes_no_rule() -> None:
    """Its nodes would have rejected these arguments."""
    run = Worker(Driver(version=15))
    assert isinstance(run.step("first", None, None, None, [*CALL, False, []]), Rejection)
    assert isinstance(run.do("abort", [], True, True), Rejection)
