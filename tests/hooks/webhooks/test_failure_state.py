"""Receivers that fail for days are left alone: after a warning, and never for a single failure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import pytest
import trio
import trio.testing

from hooks.execution.attempt import Failed, FailureKind, Succeeded
from hooks.replicated import registrations
from hooks.webhooks.failure_reports import REPORTS_PER_PERIOD, FailureReporter
from hooks.webhooks.failure_state import is_failing
from tests.cluster.entries import Driver
from tests.hooks.replicated.test_registrations import policy, register
from tests.hooks.workbench import definition

if TYPE_CHECKING:
    from hooks.ports import ClusterPort

DAY = 86_400_000
LIMIT = 5 * DAY


def a_handler() -> Driver:
    """One that is registered and enabled."""
    driver = Driver()
    register(driver, "a", policy())
    return driver


def fails(driver: Driver, after_ms: int = 0) -> bool:
    """An attempt fails after a while; whether the handler is disabled for it."""
    driver.elapsed_ms += after_ms
    driver.wall_ms += after_ms
    return bool(driver.do("hook.failing", "audit", LIMIT, "answered 500"))


def warnings(driver: Driver) -> list[tuple[object, ...]]:
    """What was said before the fact."""
    return [tuple(e.data) for e in driver.events() if e.topic == "hooks.webhook.disabling"]


def is_enabled(driver: Driver) -> bool:
    """Whether the cluster lets the handler run."""
    return registrations.load(driver.connection)["audit"].enabled


def test_a_receiver_that_fails_for_days_is_left_alone_after_a_warning() -> None:
    """The warning comes after four of five days, with what the last attempt said."""
    driver = a_handler()
    assert not any(fails(driver, DAY) for _ in range(4))
    assert warnings(driver) == []
    assert not fails(driver, DAY)
    ((handler, since_ms, until_ms, error),) = warnings(driver)
    assert (handler, error) == ("audit", "answered 500")
    assert (until_ms, since_ms) == (driver.wall_ms + DAY, driver.wall_ms - 4 * DAY)
    assert not fails(driver, DAY - 1)
    assert fails(driver, 1)
    assert not is_enabled(driver)
    assert "answered 500" in str(registrations.load(driver.connection)["audit"].disabled_reason)


def test_one_failure_disables_nobody_however_long_the_last_was_ago() -> None:
    """Nor do two: the second only warns."""
    driver = a_handler()
    assert not fails(driver)
    assert not fails(driver, 30 * DAY)
    assert len(warnings(driver)) == 1
    assert is_enabled(driver)


@pytest.mark.parametrize("good", [("hook.failing", "audit"), ("hook.disable", "audit")])
def test_a_success_or_an_operator_ends_the_count(good: tuple[str, str]) -> None:
    """And it begins anew with the next failure."""
    driver = a_handler()
    fails(driver)
    fails(driver, 4 * DAY)
    driver.do(*good)
    driver.do("hook.enable", "audit")
    assert not is_failing(driver.connection, "audit")
    assert not fails(driver, 5 * DAY)
    assert not fails(driver, 3 * DAY)
    assert len(warnings(driver)) == 1
    assert is_enabled(driver)


class Port:
    """What a node has of the cluster, as far as failures are concerned."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.connection = a_handler().connection
        self.told: list[Sequence[object]] = []

    def monotonic_ms(self) -> int:
        return self.now_ms

    async def submit(self, name: str, arguments: Sequence[object]) -> bool:
        assert name == "hook.failing"
        self.told.append(arguments)
        return False


async def test_only_failures_in_a_row_are_told() -> None:
    """Each now and then; one that fails now and then costs the cluster nothing."""
    port = Port()
    told = FailureReporter(cast("ClusterPort", port))
    handler = definition(name="audit", type="webhook", url="https://a.example")
    failure, share_ms = Failed(FailureKind.ERROR, "answered 500"), LIMIT // REPORTS_PER_PERIOD
    async with trio.open_nursery() as nursery:
        nursery.start_soon(told.run)
        for _ in range(1_000):
            port.now_ms += 700
            told.note(handler, failure)
            told.note(handler, Succeeded())
        await trio.testing.wait_all_tasks_blocked()
        assert port.told == []
        for _ in range(4):
            told.note(handler, failure)
            await trio.testing.wait_all_tasks_blocked()
            port.now_ms += share_ms
        assert port.told == [["audit", LIMIT, "answered 500"]] * 3
        nursery.cancel_scope.cancel()


async def test_a_success_ends_a_count_that_is_not_applied_yet() -> None:
    """Otherwise the next outage, however much later, would count from this failure."""
    port = Port()
    failing = FailureReporter(cast("ClusterPort", port))
    handler = definition(name="audit", type="webhook", url="https://a.example")
    failure = Failed(FailureKind.ERROR, "answered 500")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(failing.run)
        for outcome in (failure, failure, Succeeded()):
            port.now_ms += 1_000
            failing.note(handler, outcome)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert port.told == [["audit", LIMIT, "answered 500"], ["audit"]]
