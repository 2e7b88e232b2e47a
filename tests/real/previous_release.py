"""Run nodes of the last release, from the repository's history and with this interpreter."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.real.processes import ROOT

COMMIT: Final = "eb56743"
ENTRY_VERSION: Final = 9


def previous_release(folder: Path) -> dict[str, str]:
    """Extract the release, and return the variables that make `python -m` run it.

    Its conditions do not work, because their library is no longer installed.
    """
    packages = ["cluster", "hooks", "pubsub", "tremula"]
    archive = subprocess.run(["git", "archive", COMMIT, *packages], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this copy of the repository lacks commit {COMMIT}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}
