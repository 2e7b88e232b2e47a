"""Tests for the `doctor` findings about jobs that no worker can run."""

from __future__ import annotations

from typing import Any

from cluster.features.jobs.findings import JobFindings
from hooks.configuration.handlers import parse_handler
from tests.harness.entries import Driver


async def finding_details(driver: Driver) -> list[str]:
    check = JobFindings(lambda: driver.machine, lambda: True)
    return [finding.detail for finding in await check()]


async def test_jobs_without_a_worker_or_handler_are_reported() -> None:
    """`doctor` reports queues without workers and job names without a handler."""
    driver = Driver()
    driver.membership("added_learner", "a", "a:1", [["a", "uid", "a:1", "voter"]])
    driver.do("job.submit", "mail", "send", b"")
    assert await finding_details(driver) == ["queue mail: jobs wait (1), and it has no worker"]
    table: dict[str, Any] = {"name": "send", "type": "shell", "command": "x", "queue": "mail"}
    handler, _ = parse_handler(table)
    assert handler is not None
    driver.do("hook.register", "a", [[handler.policy(), True, None]])
    driver.do("group.join", "job.mail", "a/1", 10_000)
    assert await finding_details(driver) == []
    driver.do("job.submit", "mail", "sned", b"")
    assert await finding_details(driver) == [
        "queue mail: no node has a handler for jobs called sned"
    ]
    driver.do("group.join", "job.mail", "a-program", 10_000)
    assert await finding_details(driver) == []
