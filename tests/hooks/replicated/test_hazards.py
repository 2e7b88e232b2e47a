"""The stored hazards are bounded in number, size and age."""

import pytest

from hooks.replicated import hazards
from tests.harness.entries import Driver
from tests.hooks.replicated.registering import policy, register
from tremula.limits.events import HAZARD_KEPT_MS, HAZARD_TEXT_BYTES_MAX, HAZARDS_PER_HANDLER_MAX


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    register(driver, "a", policy())
    assert driver.do("hook.hazard", "audit", "function", "kind", "message") is True
    return driver


def test_a_handler_keeps_a_limited_number_for_a_limited_time(driver: Driver) -> None:
    """A repeated report replaces the earlier one."""
    driver.do("hook.hazard", "audit", "function", "kind", "newer")
    (stored,) = hazards.listing(driver.connection, "audit", 0)
    assert stored["message"] == "newer"
    expired_ms = stored["last_seen_ms"] + HAZARD_KEPT_MS + 1
    assert hazards.listing(driver.connection, "audit", expired_ms) == []
    for number in range(HAZARDS_PER_HANDLER_MAX):
        driver.do("hook.hazard", "audit", f"function{number}", "kind", "message")
    assert len(hazards.listing(driver.connection, "audit", 0)) == HAZARDS_PER_HANDLER_MAX


def test_invalid_reports_are_rejected(driver: Driver) -> None:
    """Otherwise a worker could fill the state."""
    long = "x" * (HAZARD_TEXT_BYTES_MAX + 1)
    assert driver.do("hook.hazard", "audit", "function", "kind", long).code == "malformed"
    assert driver.do("hook.hazard", "other", "function", "kind", "").code == "unknown_handler"
    assert driver.do("job.hazard", "other", "function", "kind", "").code == "unknown_queue"


def test_forgetting_a_handler_clears_its_hazards(driver: Driver) -> None:
    """A new handler of that name starts without them."""
    register(driver, "a")
    assert driver.do("hook.forget", "audit") is True
    assert driver.do("hook.dismiss_hazards", "audit") is False
