"""Tests for a backfill that takes several operations."""

import pytest

from cluster.features.schedules import admin
from hooks.limits import FIRED_DEFINITIONS_BYTES_MAX
from hooks.schedules.timing import parse
from tests.cluster.features.lost_leader import node_that_loses_its_leader
from tests.harness.entries import Driver
from tremula.errors import NoLeader, PartlyApplied

HOUR_MS = 3_600_000


@pytest.mark.parametrize(("commits", "error"), [*enumerate([NoLeader, PartlyApplied])])
async def test_an_interrupted_backfill_reports_partial_progress(
    commits: int, error: type[Exception]
) -> None:
    """After the first run has committed, the error must not say that nothing happened."""
    driver = Driver()
    effects = [["put", ["k", bytes(FIRED_DEFINITIONS_BYTES_MAX)]]]  # one run per operation
    definition = {"timing": parse({"when": "0 * * * *"}).to_wire(), "effects": effects}
    assert driver.do("schedule.define", "s", definition, None, None) is True
    node = node_that_loses_its_leader(driver, commits)
    node.wall_ms = lambda: 10 * HOUR_MS
    with pytest.raises(error):
        await admin.run(node, "ann", "s", HOUR_MS, 4 * HOUR_MS)
    assert (driver.machine.get("k") is not None) == bool(commits)
