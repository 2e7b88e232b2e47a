"""Tests for the `doctor` findings about tokens that expire soon."""

from __future__ import annotations

from cluster.access.token_findings import TokenFindings
from tests.cluster.entries import Driver

DAY_MS = 86_400_000


def finding_details(driver: Driver, *, leads: bool = True) -> list[str]:
    """Return the details of the current findings."""
    check = TokenFindings(lambda: driver.machine, lambda: (driver.wall_ms, 0) if leads else None)
    return [finding.detail for finding in check()]


def test_token_is_reported_before_it_expires() -> None:
    """Only the leader reports a token, in its last week or the last tenth of a short lifetime."""
    driver = Driver()
    for name, days in (("ci", 90), ("short", 2), ("lasting", 0)):
        driver.do("access.create", name, name, b"h" * 32, ["observe"], [], days * DAY_MS)
    assert finding_details(driver) == []
    driver.wall_ms += int(1.9 * DAY_MS)
    assert finding_details(driver) == ["short expires in 2 h"]
    driver.wall_ms += 83 * DAY_MS
    driver.do("access.expire", driver.wall_ms)
    assert finding_details(driver) == ["ci expires in 5 days"]
    assert finding_details(driver, leads=False) == []
    driver.do("access.change", "ci", None, None, 90 * DAY_MS)
    assert finding_details(driver) == []
