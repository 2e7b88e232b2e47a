"""A webhook that fails for days is disabled, after a warning and never for a single failure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import pytest
import trio
import trio.testing

from hooks.replicated import registrations
from hooks.webhooks.failure_reports import REPORTS_PER_PERIOD, FailureReporter
from hooks.webhooks.failure_state import is_failing
from tests.harness.entries import Driver
from tests.hooks.replicated.registering import policy, register
from tests.hooks.workbench import definition
from tremula.runtime.calls.outcomes import Failed, Succeeded

if TYPE_CHECKING:
    from hooks.ports import ClusterPort

DAY = 86_400_000
LIMIT = 5 * DAY


def driver_with_handler() -> Driver:
    """Return a driver with one registered, enabled handler."""
    driver = Driver()
    register(driver, "a", policy())
    return driver


def report_failure(driver: Driver, after_ms: int = 0) -> bool:
    """Report a failure `after_ms` from now, and return whether it disabled the handler."""
    driver.elapsed_ms += after_ms
    driver.wall_ms += after_ms
    return bool(driver.do("hook.failing", "audit", LIMIT, "answered 500"))


def warnings(driver: Driver) -> list[tuple[object, ...]]:
    """Return the data of all `hooks.webhook.disabling` events."""
    return [tuple(e.data) for e in driver.events() if e.topic == "hooks.webhook.disabling"]


def is_enabled(driver: Driver) -> bool:
    """Return whether the handler is enabled."""
    return registrations.load(driver.connection)["audit"].enabled


def test_webhook_that_fails_for_days_is_disabled_after_a_warning() -> None:
    """A failing webhook is disabled after five days, with a warning and its error after four."""
    driver = driver_with_handler()
    assert not any(report_failure(driver, DAY) for _ in range(4))
    assert warnings(driver) == []
    assert not report_failure(driver, DAY)
    ((handler, since_ms, until_ms, error),) = warnings(driver)
    assert (handler, error) == ("audit", "answered 500")
    assert (until_ms, since_ms) == (driver.wall_ms + DAY, driver.wall_ms - 4 * DAY)
    assert not report_failure(driver, DAY - 1)
    assert report_failure(driver, 1)
    assert not is_enabled(driver)
    assert "answered 500" in str(registrations.load(driver.connection)["audit"].disabled_reason)


def test_two_failures_far_apart_only_warn() -> None:
    """A second failure only emits a warning, however long ago the first one was."""
    driver = driver_with_handler()
    assert not report_failure(driver)
    assert not report_failure(driver, 30 * DAY)
    assert len(warnings(driver)) == 1
    assert is_enabled(driver)


@pytest.mark.parametrize("good", [("hook.failing", "audit"), ("hook.disable", "audit")])
def test_success_or_disabling_resets_the_failure_period(good: tuple[str, str]) -> None:
    """After a success or an operator's disable, the failure period restarts at the next failure."""
    driver = driver_with_handler()
    report_failure(driver)
    report_failure(driver, 4 * DAY)
    driver.do(*good)
    driver.do("hook.enable", "audit")
    assert not is_failing(driver.connection, "audit")
    assert not report_failure(driver, 5 * DAY)
    assert not report_failure(driver, 3 * DAY)
    assert len(warnings(driver)) == 1
    assert is_enabled(driver)


class Port:
    """The part of `ClusterPort` that `FailureReporter` uses."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.connection = driver_with_handler().connection
        self.submitted: list[Sequence[object]] = []

    def monotonic_ms(self) -> int:
        return self.now_ms

    async def submit(self, name: str, arguments: Sequence[object]) -> bool:
        assert name == "hook.failing"
        self.submitted.append(arguments)
        return False


async def test_only_consecutive_failures_are_reported() -> None:
    """Consecutive failures are reported periodically, and isolated failures cause no writes."""
    port = Port()
    reporter = FailureReporter(cast("ClusterPort", port))
    handler = definition(name="audit", type="webhook", url="https://a.example")
    failure, interval_ms = Failed("answered 500"), LIMIT // REPORTS_PER_PERIOD
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reporter.run)
        for _ in range(1_000):
            port.now_ms += 700
            reporter.record(handler, failure)
            reporter.record(handler, Succeeded())
        await trio.testing.wait_all_tasks_blocked()
        assert port.submitted == []
        for _ in range(4):
            reporter.record(handler, failure)
            await trio.testing.wait_all_tasks_blocked()
            port.now_ms += interval_ms
        assert port.submitted == [["audit", LIMIT, "answered 500"]] * 3
        nursery.cancel_scope.cancel()


async def test_success_resets_a_failure_report_that_is_not_applied_yet() -> None:
    """A success clears even an unapplied failure report, so a later outage starts a new period."""
    port = Port()
    reporter = FailureReporter(cast("ClusterPort", port))
    handler = definition(name="audit", type="webhook", url="https://a.example")
    failure = Failed("answered 500")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reporter.run)
        for outcome in (failure, failure, Succeeded()):
            port.now_ms += 1_000
            reporter.record(handler, outcome)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert port.submitted == [["audit", LIMIT, "answered 500"], ["audit"]]
