"""Advance the clock of a state machine, and fire the schedules that are due."""

from hooks.schedules.firing import firings
from tests.harness.entries import Driver

SECOND = 1_000
PUBLISH = ["publish", ["ticks", None, b"x"]]


def advance_and_fire(driver: Driver, seconds: int) -> int:
    """Advance the clock and run one round of the leader; return the number of firings applied."""
    driver.wall_ms += seconds * SECOND
    planned = firings(driver.connection, driver.wall_ms)
    return int(driver.do("schedule.fire", planned)) if planned else 0
