"""`group.advance` moves only the floors that have reached a reader's last event."""

from typing import Any

import pytest

from pubsub import group_reads
from pubsub.consumer_groups import idle_floors
from tests.harness.entries import Driver


def driver_with_group(mode: str = "partitioned") -> Driver:
    """Return a group with one member, whose event has revision 1, and two other events."""
    driver = Driver()
    driver.do("group.define", "g", "t.>", 1, "earliest", 0, {"mode": mode})
    driver.do("group.join", "g", "m", 10_000)
    for topic in ("t.a", "other", "other"):
        driver.do("publish", topic, None, b"")
    return driver


def floor(driver: Driver) -> int:
    return group_reads.progress(driver.connection, "g", 0)[0]


def test_a_floor_advances_once_it_has_passed_the_last_event() -> None:
    """A reader with another pattern or member name, or from before a seek, moves nothing."""
    driver, reader = driver_with_group(), idle_floors.Idle("g", "t.>", "m", 1)
    assert driver.do("group.advance", 3, [reader]) == 0
    driver.do("group.checkpoint", "g", "m", [[0, 1, 1, [], False, 1, []]], [])
    others = [reader._replace(pattern="u.>"), reader._replace(member="n"), ["h", "t.>", "m", 1]]
    assert driver.do("group.advance", 3, [*others, reader._replace(member=None)]) == 0
    assert idle_floors.behind(driver.connection, 3, [reader]) == [reader]
    assert (driver.do("group.advance", 3, [reader]), floor(driver)) == (1, 3)
    assert idle_floors.behind(driver.connection, 3, [reader]) == []
    driver.do("group.seek", "g", "earliest")
    assert (driver.do("group.advance", 3, [reader]), floor(driver)) == (0, 0)


def test_the_floor_of_a_competing_group_waits_for_its_leases() -> None:
    """The cursor advances at once, and the floor follows with the ack."""
    driver = driver_with_group("competing")
    token, _, _ = driver.do("group.fetch", "g", "m", 1, 1_000)
    driver.do("group.advance", 3, [["g", "t.>", None, 1]])
    assert floor(driver) == 0
    driver.do("group.settle", "g", "m", [[1, token, "ack", None]], [])
    assert floor(driver) == 3


@pytest.mark.parametrize(
    "arguments", [(4, []), (3, {}), (3, [["g", "t.>", "m", -1]]), (3, [["g", "t.>", "m", 0]] * 129)]
)
def test_bad_arguments_are_rejected(arguments: tuple[Any, Any]) -> None:
    """No floor can pass the end of the log."""
    assert driver_with_group().do("group.advance", *arguments).code == "malformed"
