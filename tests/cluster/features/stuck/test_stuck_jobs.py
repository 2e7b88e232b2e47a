"""Which jobs are reported because no worker will run them, and what finding them costs."""

from typing import Any

import pytest

from cluster.features.stuck import pages
from cluster.features.stuck.node_plugin import state_reports
from hooks.configuration.handlers import parse_handler
from tests.harness.entries import Driver
from tremula.jobs.states import NO_FUNCTION_NOTES

NODES = ["a"]


def details(driver: Driver) -> list[str]:
    return [
        each.finding().detail for each in state_reports(NODES, driver.connection, lambda group: 0)
    ]


def join(driver: Driver, *names: str) -> None:
    driver.do("group.join", "job.mail", "worker", 10_000)
    driver.do("job.define", "mail", "worker", [{"name": name, "options": {}} for name in names])


def test_jobs_without_a_worker_or_handler_are_reported() -> None:
    """The names that nodes handle are known, unlike those of any other worker."""
    driver = Driver()
    driver.membership("added_learner", "a", "a:1", [["a", "uid", "a:1", "voter"]])
    driver.do("job.submit", "mail", "send", b"")
    assert details(driver) == ["queue mail: jobs wait (1), and it has no worker"]
    table: dict[str, Any] = {"name": "send", "type": "shell", "command": "x", "queue": "mail"}
    handler, _ = parse_handler(table)
    assert handler is not None
    driver.do("hook.register", "a", [[handler.policy(), True, None]])
    driver.do("group.join", "job.mail", "a/1", 10_000)
    assert details(driver) == []
    driver.do("hook.disable", "send")
    assert details(driver) == ["queue mail: the handler for jobs called send is disabled"]
    driver.do("hook.enable", "send")
    driver.do("job.submit", "mail", "sned", b"")
    assert details(driver) == ["queue mail: no node has a handler for jobs called sned"]
    driver.do("group.join", "job.mail", "a-program", 10_000)
    assert details(driver) == []


@pytest.mark.parametrize("note", NO_FUNCTION_NOTES)
def test_an_unregistered_name_is_reported_once_a_worker_has_postponed_it(note: str) -> None:
    """Until then, the worker may have a function that it does not register."""
    driver = Driver()
    job_id, _ = driver.do("job.submit", "mail", "sned", b"", None, None, {"delay_ms": 5_000})
    join(driver, "send")
    assert details(driver) == []
    driver.connection.execute("INSERT INTO job_notes VALUES(?, NULL, ?, NULL)", (job_id, note))
    assert details(driver) == ["queue mail: no worker has a function for jobs called sned"]
    report = pages.of_job(driver.connection, NODES, job_id)
    assert [report] == [*state_reports(NODES, driver.connection, lambda group: 0)]
    join(driver, "send", "*")
    assert details(driver) == []


def test_the_cost_does_not_grow_with_healthy_waiting_jobs() -> None:
    """It is counted in steps of SQLite's virtual machine."""
    driver = Driver()
    driver.do("queue.define", "mail")
    join(driver, "send")
    steps = []
    for jobs in (100, 1_000):
        for _ in range(jobs):
            driver.do("job.submit", "mail", "send", b"", None, None, {"delay_ms": 10**9})
        steps.append(0)

        def count() -> bool:
            steps[-1] += 1
            return False

        driver.connection.set_progress_handler(count, 1)
        assert details(driver) == []
        driver.connection.set_progress_handler(None)
    assert steps[1] <= steps[0]


def test_only_due_jobs_count_toward_the_alert() -> None:
    """Workers may scale to zero while all of their jobs wait for a time or a signal."""
    driver = Driver()
    for delay_ms in (0, 10**9):
        driver.do("job.submit", "mail", "send", b"", None, None, {"delay_ms": delay_ms})
    (report,) = state_reports(NODES, driver.connection, lambda group: 0)
    assert (report.reason, report.amount) == ("no_worker", 1)
