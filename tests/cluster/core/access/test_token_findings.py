"""Tests for the `doctor` findings about tokens that expire soon."""

from cluster.core.access.author_findings import FINDINGS_MAX
from cluster.core.node.token_findings import expiry_findings
from tests.harness.entries import Driver

DAY_MS = 86_400_000


def finding_details(driver: Driver) -> list[str]:
    """Return the details of the current findings."""
    return [finding.detail for finding in expiry_findings(driver.connection, driver.wall_ms)]


def test_token_is_reported_before_it_expires() -> None:
    """A token is reported in its last week or the last tenth of a short lifetime."""
    driver = Driver()
    for name, days in (("ci", 90), ("short", 2), ("lasting", 0)):
        driver.do("access.create", name, name, b"h" * 32, ["observe"], [], days * DAY_MS)
    assert finding_details(driver) == []
    driver.wall_ms += int(1.9 * DAY_MS)
    assert finding_details(driver) == ["short expires in 2 h"]
    driver.wall_ms += 83 * DAY_MS
    driver.do("access.expire", driver.wall_ms)
    assert finding_details(driver) == ["ci expires in 5 days"]
    driver.do("access.change", "ci", None, None, 90 * DAY_MS)
    assert finding_details(driver) == []


def test_many_expiring_tokens_are_counted() -> None:
    """The report stays short when every customer's token expires in the same week."""
    driver = Driver()
    for number in range(FINDINGS_MAX + 3):
        driver.do("access.create", f"t{number}", f"t{number}", b"h" * 32, ["observe"], [], DAY_MS)
    driver.wall_ms += DAY_MS - 1_000
    assert finding_details(driver)[FINDINGS_MAX:] == ["3 more tokens expire soon"]
