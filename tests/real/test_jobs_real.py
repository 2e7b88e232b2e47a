"""A shortened form of `./dev proof-jobs`, and its checks against what they must find."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from tests.real.job_runner import BEGUN, REFUSED
from tests.real.job_workers import Note
from tests.real.proof.bars import Bars
from tests.real.proof_jobs import Committed, Options, check, prove

DEAD, ALIVE = 1, 2


@pytest.mark.slow
async def test_every_job_is_done_whoever_dies(tmp_path: Path) -> None:
    """Each is committed once, and runs again only if its worker was killed or lost it. Workers
    claim again by themselves after a leader died, a connection was cut, or a lease ended."""
    outcome = await prove(tmp_path, Options(jobs=4_000, share=2_000), Bars(Console(), None))
    assert outcome.passed, outcome.checks


def test_the_checks_find_what_is_wrong() -> None:
    """A job that is not done, wrong, without or with two effects, run twice unasked, or committed
    by an answer that was refused."""
    expected = {7: "hash", 8: "hash"}
    committed = [Committed(7, "hash", ALIVE), Committed(8, "hash", ALIVE)]
    notes = [Note(7, DEAD, BEGUN), Note(7, ALIVE, BEGUN), Note(8, ALIVE, BEGUN)]

    def passed(
        results: dict[int, object] | None = None,
        effects: list[Committed] = committed,
        written: list[Note] = notes,
    ) -> list[bool]:
        results = {7: "hash", 8: "hash"} if results is None else results
        return [each.passed for each in check(expected, results, effects, written, {DEAD})]

    assert passed() == [True] * 4
    assert passed({7: "hash"}) == [False, True, True, True]
    assert passed({7: "hash", 8: "other"}) == [False, True, True, True]
    assert passed(effects=committed[:1]) == [True, False, True, True]
    assert passed(effects=[*committed, committed[0]]) == [True, False, True, True]
    assert passed(written=notes[:2]) == [True, True, False, True]
    again = [*notes, Note(8, ALIVE, BEGUN)]
    assert passed(written=again) == [True, True, False, True]
    assert passed(written=[*notes, Note(8, ALIVE, REFUSED)]) == [True, True, True, False]
