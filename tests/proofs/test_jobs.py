"""A short run of `./dev proof jobs`, and tests of its checks."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from proofs.jobs import Committed, Options, check, prove
from proofs.reporting.bars import Bars
from tests.harness.job_workers import WorkerRecord
from tests.harness.programs.job_runner import BEGUN, REFUSED

DEAD, ALIVE = 1, 2


@pytest.mark.slow
async def test_every_job_completes_despite_kills(tmp_path: Path) -> None:
    """Each job commits once, and runs again only if its worker was killed or lost the lease.

    Workers resume on their own after a leader kill, a broken connection or an expired lease.
    """
    outcome = await prove(
        tmp_path, Options(jobs=4_000, jobs_per_round=2_000), Bars(Console(), None)
    )
    assert outcome.passed, outcome.checks


def test_the_checks_detect_job_errors() -> None:
    """They detect a missing or wrong result, a missing or duplicate effect, a needless second run,
    and a commit from a rejected completion."""
    expected = {7: "hash", 8: "hash"}
    committed = [Committed(7, "hash", ALIVE), Committed(8, "hash", ALIVE)]
    notes = [
        WorkerRecord(7, DEAD, BEGUN),
        WorkerRecord(7, ALIVE, BEGUN),
        WorkerRecord(8, ALIVE, BEGUN),
    ]

    def passed(
        results: dict[int, object] | None = None,
        effects: list[Committed] = committed,
        written: list[WorkerRecord] = notes,
    ) -> list[bool]:
        results = {7: "hash", 8: "hash"} if results is None else results
        return [each.passed for each in check(expected, results, effects, written, {DEAD})]

    assert passed() == [True] * 4
    assert passed({7: "hash"}) == [False, True, True, True]
    assert passed({7: "hash", 8: "other"}) == [False, True, True, True]
    assert passed(effects=committed[:1]) == [True, False, True, True]
    assert passed(effects=[*committed, committed[0]]) == [True, False, True, True]
    assert passed(written=notes[:2]) == [True, True, False, True]
    again = [*notes, WorkerRecord(8, ALIVE, BEGUN)]
    assert passed(written=again) == [True, True, False, True]
    assert passed(written=[*notes, WorkerRecord(8, ALIVE, REFUSED)]) == [True, True, True, False]
