"""Define a schedule in the name of a given author."""

from typing import Any

from tests.harness.entries import Driver

LATER_MS = 1 << 50


def define(driver: Driver, actor: str, *effect: Any, name: str = "s") -> None:
    definition = {"timing": {}, "effects": [effect or ["delete", ["k"]]], "pause_after": 1}
    driver.do("schedule.define", name, definition, LATER_MS, LATER_MS, actor=actor)
