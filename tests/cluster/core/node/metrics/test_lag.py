"""The lag of groups and handlers, from the applied state."""

from typing import Any

import pytest

from cluster.core.server.backlogs import backlog_counter
from cluster.core.storage.indexing import IndexView
from pubsub import group_reads
from pubsub.index.backlog import Backlog
from tests.harness.entries import Driver
from tests.hooks.workbench import definition
from tremula.groups.assignment import partition_of

MEMBER = "a/1"


def with_handler(**keys: Any) -> Driver:
    """Return a state in which the handler `h` has one member and two partitions."""
    driver = Driver()
    policy = definition(pattern="orders.*", partitions=2, **keys).policy()
    driver.do("hook.register", "a", [[policy, True, None]])
    driver.do("group.define", "hook.h", "orders.*", 2, "latest", 0)
    driver.do("group.join", "hook.h", MEMBER, 10_000)
    return driver


def publish(driver: Driver, key: str, count: int = 1, payload: bytes = b"{}") -> list[int]:
    driver.do("publish_batch", [["orders.made", key, payload]] * count)
    return [*range(driver.machine.revision - count + 1, driver.machine.revision + 1)]


def checkpoint(driver: Driver, key: str, floor: int, done: list[int], completed: int) -> None:
    """Record progress in the partition of a key."""
    number = partition_of(key, 2)
    token = group_reads.assignments(driver.connection, MEMBER, "hook.h")[number].token
    row = [number, token, floor, done, False, completed, []]
    assert not hasattr(driver.do("group.checkpoint", "hook.h", MEMBER, [row], []), "code")


def backlog(driver: Driver, group: str = "hook.h") -> Backlog:
    with backlog_counter(driver.connection, lambda: IndexView([], None)) as count_backlog:
        return count_backlog(group)


@pytest.mark.slow
def test_filtered_events_are_not_lag() -> None:
    """One for which the filter fails is, because it will become a dead letter."""
    driver = with_handler(filter="json.n > 0")
    publish(driver, "k", 3, b'{"n": 0}')
    (waiting,) = publish(driver, "k", 1, b'{"n": 1}')
    for _ in range(5):
        publish(driver, "k", 1_000, b'{"n": 0}')
    assert backlog(driver) == Backlog(1, waiting)
    publish(driver, "k", 1, b"not JSON")
    assert backlog(driver) == Backlog(2, waiting)


def test_events_completed_after_a_waiting_one_are_not_lag() -> None:
    """They are in another partition, or in the same one with another key."""
    driver = with_handler()
    keys = [f"k{number}" for number in range(20)]
    stuck, same, *_ = (key for key in keys if partition_of(key, 2) == 0)
    other = next(key for key in keys if partition_of(key, 2) == 1)
    (waiting,) = publish(driver, stuck)
    beside, elsewhere = publish(driver, same, 10), publish(driver, other, 100)
    assert backlog(driver) == Backlog(111, waiting)
    checkpoint(driver, stuck, waiting - 1, beside, 10)
    checkpoint(driver, other, elsewhere[-1], [], 100)
    assert backlog(driver) == Backlog(1, waiting)
    publish(driver, other, 2)
    assert backlog(driver) == Backlog(3, waiting)


def test_events_beyond_the_budget_are_estimated(monkeypatch: pytest.MonkeyPatch) -> None:
    """The estimate is never 0, which would mean that the handler has caught up."""
    monkeypatch.setattr("cluster.core.server.backlogs.GROUP_COST_MAX", 0)
    driver = with_handler(filter='event.key == "wanted"')
    publish(driver, "other", 100)
    assert backlog(driver).events == 1
    driver = with_handler(filter='event.key == "wanted"')
    for key in ("wanted", "other") * 20:
        publish(driver, key)
    assert backlog(driver).events == 20


def test_system_events_that_are_not_published_are_not_lag() -> None:
    """The handler never runs for them."""
    driver = Driver()
    driver.do("hook.register", "a", [[definition().policy(), True, None]])
    driver.do("group.define", "hook.h", "hooks.kv.*", 16, "latest", 0)
    driver.do("put", "k", b"")
    assert backlog(driver).events == 1
    driver.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
    assert backlog(driver).events == 0
