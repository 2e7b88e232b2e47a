"""Query the workflow tables of a state machine, and finish their background work."""

from typing import Any

from cluster.features.workflows import background
from tests.harness.entries import Driver


def select(driver: Driver, query: str) -> Any:
    return driver.connection.execute(f"SELECT {query}").get


def drain(driver: Driver) -> int:
    slices = 0
    while (
        due_ms := background.next_due(driver.connection)
    ) is not None and due_ms <= driver.wall_ms:
        driver.do("workflow.due", driver.wall_ms)
        slices += 1
    return slices
