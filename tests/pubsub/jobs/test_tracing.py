"""The traceparent that a worker sends with an outcome goes into the events that it causes."""

from typing import Any

import pytest

from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

ATTEMPT = f"00-{'1' * 32}-{'2' * 16}-01"
PUT = [["put", ["k", b"v"]]]


def settle(driver: Driver, verdict: str, argument: Any, *unit: Any) -> Any:
    """Settle two jobs in one request, the first with an effect unit."""
    ids = [driver.do("job.submit", "mail", "send", b"", None, None, None)[0] for _ in range(2)]
    driver.do("group.join", "job.mail", "w", 60_000)
    token = driver.do("group.fetch", "job.mail", "w", 2, 1 << 20)[0]
    items = [[ids[0], token, verdict, argument], [ids[1], token, "ack", None]]
    return driver.do("group.settle", "job.mail", "w", items, [[ids[0], *unit]])


def traced_topics(driver: Driver) -> list[str]:
    return [event.topic for event in driver.events() if event.traceparent == ATTEMPT]


def test_effects_and_the_end_of_only_that_job_are_traced() -> None:
    """The other job of the request stays out of the trace."""
    driver = Driver()
    assert settle(driver, "ack", None, PUT, ATTEMPT) == []
    assert traced_topics(driver) == ["hooks.kv.write_committed", "hooks.job.completed"]


def test_a_dead_job_is_traced_but_has_no_effects() -> None:
    """A unit without operations may accompany any verdict."""
    driver = Driver()
    assert settle(driver, "dead", "why", [], ATTEMPT) == []
    assert "hooks.job.dead" in traced_topics(driver)
    assert isinstance(settle(Driver(), "dead", "why", PUT, ATTEMPT), Rejection)


@pytest.mark.parametrize("traceparent", [None, 7, "", ATTEMPT + "-x", f"01{ATTEMPT[2:]}-\0"])
def test_an_invalid_traceparent_is_rejected(traceparent: Any) -> None:
    """Only the form of version 00 is stored."""
    assert settle(Driver(), "ack", None, PUT, traceparent).code == "malformed"


def test_entries_of_earlier_versions_reject_a_traceparent() -> None:
    """They apply as in the last release."""
    driver = Driver()
    driver.version = 9
    assert settle(driver, "ack", None, PUT, ATTEMPT).code == "malformed"
