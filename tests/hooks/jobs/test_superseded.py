"""The dead job of a handler in job mode never undoes a newer change of its key."""

from typing import Any

import pytest

from pubsub.consumer_groups import dead_letters
from pubsub.group_state.failed_changes import SUPERSEDED_ERROR
from tests.harness.entries import Driver
from tests.hooks.jobs.submissions import submitted
from tremula.runtime.api.delivery import to_delivery

GROUP = "job.hooks"


def change(driver: Driver, key: str = "k", **keys: Any) -> int:
    """Write a key, and return the id of the job for that change."""
    (event,) = driver.events(driver.do("put", key, b"v"))
    job_id, _ = driver.do("job.submit", *submitted(to_delivery(event), **keys))
    driver.do("group.join", GROUP, "w", 60_000)
    return int(job_id)


def claim(driver: Driver) -> tuple[int, int]:
    token, _, ((job_id, _),) = driver.do("group.fetch", GROUP, "w", 1, 1 << 20)
    return job_id, token


def settle(driver: Driver, verdict: str, claimed: tuple[int, int] | None = None) -> None:
    item = [*(claimed or claim(driver)), verdict, "down" if verdict == "dead" else None]
    assert driver.do("group.settle", GROUP, "w", [item], []) == []


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_a_superseded_job_runs_only_by_force(driver: Driver) -> None:
    """Neither a redrive nor a retry starts it."""
    old = change(driver)
    settle(driver, "dead")
    change(driver)
    settle(driver, "ack")
    assert driver.do("dlq.redrive", GROUP, [old]) == []
    assert driver.do("job.retry", "hooks", [old]) == 0
    assert driver.do("dlq.redrive", GROUP, [old], True) == [[old, old]]
    settle(driver, "ack")
    assert driver.rows()["failed_changes"] == []


def test_other_keys_and_handlers_supersede_nothing(driver: Driver) -> None:
    """That holds even if the jobs have the same order key."""
    old = change(driver, order_by="handler")
    settle(driver, "dead")
    change(driver, "other", order_by="handler")
    settle(driver, "ack")
    change(driver, name="another")
    settle(driver, "ack")
    assert driver.do("dlq.redrive", GROUP, [old]) == [[old, old]]


def test_a_redriven_job_dies_if_a_newer_one_completes_first(driver: Driver) -> None:
    """The newer job was already running at the time of the redrive."""
    old = change(driver)
    settle(driver, "dead")
    change(driver)
    running = claim(driver)
    assert driver.do("dlq.redrive", GROUP, [old]) == [[old, old]]
    settle(driver, "ack", running)
    (letter,) = dead_letters.listing(driver.connection, GROUP) or ()
    assert (letter["error"], letter["superseded"]) == (SUPERSEDED_ERROR, True)
    assert driver.do("group.fetch", GROUP, "w", 1, 1 << 20)[2] == []
    assert driver.do("group.discard", GROUP, [old]) == 1
    assert driver.rows()["failed_changes"] == []
