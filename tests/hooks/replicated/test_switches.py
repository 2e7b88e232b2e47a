"""Pausing a group versus disabling its handler, and the actor recorded for operator actions."""

from typing import Any

import pytest

from pubsub import group_reads
from tests.harness.entries import Driver
from tests.hooks.replicated.registering import define, policy, register
from tremula.values.rejection import Rejection


def reasons(driver: Driver, group: str = "hook.audit") -> tuple[bool, bool]:
    """Return whether the group is paused and whether it is held."""
    described = group_reads.describe(driver.connection, group)
    assert described is not None
    return described["paused"], described["held"]


def may_start_attempts(driver: Driver) -> bool:
    """Return whether the member of the handler's group may start attempts."""
    return not any(own.paused for own in group_reads.assignments(driver.connection, "a/1"))


def driver_with_running_handler() -> Driver:
    """Return a driver with one running handler, its group and one member."""
    driver = Driver()
    register(driver, "a", policy())
    define(driver, "hook.audit")
    driver.do("group.join", "hook.audit", "a/1", 60_000)
    assert group_reads.assignments(driver.connection, "a/1")
    assert may_start_attempts(driver)
    return driver


@pytest.mark.parametrize("paused_first", [True, False])
@pytest.mark.parametrize("resumed_first", [True, False])
def test_pausing_and_disabling_are_independent(paused_first: bool, resumed_first: bool) -> None:
    """A paused and disabled handler runs only once it is resumed and enabled, in either order."""
    driver = driver_with_running_handler()
    stops = [("group.pause", "hook.audit"), ("hook.disable", "audit")]
    resumes = [("group.resume", "hook.audit"), ("hook.enable", "audit")]
    for stop in stops if paused_first else reversed(stops):
        assert driver.do(*stop) is True
        assert not may_start_attempts(driver)
    assert reasons(driver) == (True, True)
    first, second = resumes if resumed_first else reversed(resumes)
    assert driver.do(*first) is True
    assert reasons(driver) == ((False, True) if resumed_first else (True, False))
    assert not may_start_attempts(driver)
    assert driver.do(*second) is True
    assert may_start_attempts(driver)


def test_removing_a_group_removes_its_hold() -> None:
    """Removing a group deletes its hold, so a later group with the same ID does not inherit it."""
    driver = driver_with_running_handler()
    driver.do("hook.disable", "audit")
    driver.do("group.leave", "a/1")
    assert driver.do("group.remove", "hook.audit") is True
    assert not driver.rows()["group_holds"]


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("hook.disable", ["audit", "loud"]),
        ("hook.enable", ["audit"]),
        ("hook.settings", [{"publish_topics": ["hooks.kv.*"]}]),
        ("hook.trigger", ["orders.created", None, b"{}"]),
        ("capture.set", ["a/", "none"]),
        ("capture.delete", ["a/"]),
        ("replay.step", [1, 10]),
    ],
)
def test_events_name_the_client_as_their_actor(name: str, arguments: list[Any]) -> None:
    """As with a write, the actor of every event is the client that requested the operation."""
    driver = driver_with_running_handler()
    driver.do("publish", "orders.created", "k", b"")
    if name == "hook.enable":
        driver.do("hook.disable", "audit")
    if name == "capture.delete":
        driver.do("capture.set", "a/", "none")
    actor = "alice"
    # the leader does this on behalf of the client that started the replay
    if name == "replay.step":
        driver.do("replay.start", "hook.audit", 1, actor="alice")
        actor = "the leader"
    before = driver.machine.revision
    result = driver.do(name, *arguments, actor=actor)
    assert not isinstance(result, Rejection), result
    assert {event.actor for event in driver.events(before + 1)} == {"alice"}
