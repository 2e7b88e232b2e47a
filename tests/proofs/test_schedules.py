"""A short run of `./dev proof schedules`, and a test of its check."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from proofs.reporting.bars import Bars
from proofs.schedules import Options, check, prove
from tests.harness.processes import RealCluster
from tremula.effects import put
from tremula.events.event import Event


@pytest.mark.slow
async def test_killed_leaders_lose_and_repeat_no_slot(tmp_path: Path) -> None:
    """The next leader fires each missed slot once."""
    options = Options(slots=400, schedules=40, lead_s=0.5)
    outcome = await prove(tmp_path, options, Bars(Console(), None))
    assert outcome.passed, outcome.checks


@pytest.mark.slow
async def test_a_node_logs_what_a_schedule_does_not_run(tmp_path: Path) -> None:
    """The warnings of the state machine reach the log."""
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        await client.schedules.add("odd", "*/90 * * * *", put("k", "v"))
        await cluster.until_logged("a", "misleading step")
        await client.schedules.add("s", "1s", put("missing", "v", expected_revision=7))
        await cluster.until_logged("a", "run was rejected")


def test_the_check_detects_slot_errors() -> None:
    """It detects a missing, duplicate, early or unexpected slot."""
    expected = {("s", 1_000), ("s", 2_000)}
    good = [_event(1_000, 1_000), _event(2_000, 2_500)]
    assert check(good, expected)[0].passed
    for events in (
        good[:1], [*good, good[0]], [good[0], _event(2_000, 1_999)], [*good, _event(3_000, 3_000)],
    ):  # fmt: skip
        assert not check(events, expected)[0].passed


def _event(slot_ms: int, wall_ms: int) -> Event:
    headers = {"schedule": "s", "slot-ms": str(slot_ms)}
    data = (b"", None, headers, None)
    return Event(1, "slots.s", None, data, None, None, None, 0, None, wall_ms, 0, 0, 0)
