"""`job.cancel` with `children` reaches every job below a dead run, and no other."""

from typing import Any

from cluster.features.workflows import previews
from tests.cluster.features.workflows.dead_runs import die, start_child
from tests.cluster.features.workflows.journal_state import drain, select
from tests.cluster.features.workflows.run_worker import Worker
from tests.harness.entries import Driver
from tremula.jobs.states import CANCELLED
from tremula.limits.workflows import WORKFLOW_SLICE_MAX


def _continuing(run: Worker) -> list[int]:
    found: Any = previews.describe("q", [run.id], run.driver.connection)
    return [job["id"] for job in found["continuing"]["jobs"]]


def test_many_children_are_cancelled_in_slices() -> None:
    """They are orphans only once their parent is dead."""
    run, count = Worker(Driver()), WORKFLOW_SLICE_MAX
    run.spawn(count)
    assert _continuing(run) == []
    run.settle("dead", "boom")
    assert len(_continuing(run)) == count
    assert run.driver.do("job.cancel", "q", [run.id], None, True) == 0
    assert drain(run.driver) > 1
    assert select(run.driver, f"count(*) FROM jobs WHERE state = {CANCELLED}") == count
    assert (run.state, _continuing(run)) == ("dead", [])


def test_the_flag_reaches_below_the_dead_child_of_a_live_run() -> None:
    """An ordinary cancellation does not."""
    run = Worker(driver := Driver())
    run.spawn(1)
    run.settle()

    def send(name: str, arguments: list[Any]) -> Any:
        if name == "workflow.children":
            return [{"id": select(driver, "max(id) FROM workflow_children")}]
        return driver.do(name, *arguments)

    child = select(driver, "id FROM workflow_children")
    grandchild, token = start_child(send, "kids", child, "pay")
    die(send, "kids", child, token)
    assert driver.do("job.cancel", "q", [run.id]) == 1
    drain(driver)
    assert _continuing(run) == [grandchild]
    driver.do("job.cancel", "q", [run.id], None, True)
    drain(driver)
    assert select(driver, f"state FROM jobs WHERE id = {grandchild}") == CANCELLED


def test_entries_of_version_15_do_not_have_the_flag() -> None:
    """A cluster that holds its upgrade refuses it."""
    run = Worker(Driver(version=15))
    assert run.driver.do("job.cancel", "q", [run.id], None, True).code == "malformed"
