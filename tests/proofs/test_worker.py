"""`./dev proof worker` at a small size."""

from pathlib import Path

import pytest
from rich.console import Console

from proofs.reporting.bars import Bars
from proofs.worker import prove


@pytest.mark.slow
@pytest.mark.costly
async def test_healthy_jobs_survive_harmful_ones(tmp_path: Path) -> None:
    """Each kind of harm occurs twice, in one round of faults."""
    outcome = await prove(tmp_path, 600, Bars(Console(), None))
    assert outcome.passed, outcome.checks
