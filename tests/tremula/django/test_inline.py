"""Run inline.py, which configures Django."""

from pathlib import Path
from shutil import copy

import pytest

from tests.harness.pytest_process import run_pytest


@pytest.mark.slow
@pytest.mark.costly
def test_tasks_without_a_node(tmp_path: Path) -> None:
    """Eager tasks, tasks that wait for a commit, and periodic ones in the fake."""
    copy(Path(__file__).with_name("inline.py"), tmp_path)
    # Without --basetemp, pytest ends by deleting the folders of earlier runs, which takes minutes.
    code, output = run_pytest(tmp_path, "inline.py", "--tb=short", f"--basetemp={tmp_path}/inner")
    assert code == 0, output
