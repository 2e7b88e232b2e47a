"""The doctor names tokens that are about to end."""

from __future__ import annotations

from cluster.access.token_findings import TokenFindings
from tests.cluster.entries import Driver

DAY_MS = 86_400_000


def found(driver: Driver, *, leads: bool = True) -> list[str]:
    """What is said now."""
    look = TokenFindings(lambda: driver.machine, lambda: leads)
    return [finding.detail for finding in look()]


def test_a_token_is_named_while_there_is_time() -> None:
    """A week before its end, or in the last tenth of a short life; by one node."""
    driver = Driver()
    for name, days in (("ci", 90), ("short", 2), ("lasting", 0)):
        driver.do("access.create", name, name, b"h" * 32, ["observe"], [], days * DAY_MS)
    assert found(driver) == []
    driver.wall_ms += int(1.9 * DAY_MS)
    driver.do("put", "k", b"")
    assert found(driver) == ["short expires in 2 h"]
    driver.wall_ms += 83 * DAY_MS
    driver.do("access.expire", driver.wall_ms)
    assert found(driver) == ["ci expires in 5 days"]
    assert found(driver, leads=False) == []
    driver.do("access.change", "ci", None, None, 90 * DAY_MS)
    assert found(driver) == []
