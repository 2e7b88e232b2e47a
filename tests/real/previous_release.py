"""Run code of earlier releases, from the repository's history and with this interpreter."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.real.processes import ROOT

COMMITS: Final = {9: "eb56743", 10: "90c8bb6"}
"""Releases 0.2.0 and 0.3.0, by their entry version."""
ENTRY_VERSION: Final = max(COMMITS)


def previous_release(folder: Path, entry_version: int = ENTRY_VERSION) -> dict[str, str]:
    """Extract a release, and return the variables that make `python -m` run it.

    The conditions of 0.2.0 do not work, because their library is no longer installed.
    """
    commit, packages = COMMITS[entry_version], ["cluster", "hooks", "pubsub", "tremula"]
    archive = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this copy of the repository lacks commit {commit}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}
