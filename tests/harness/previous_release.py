"""Run code of earlier releases, from the repository's history and with this interpreter."""

import fcntl
import io
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path
from typing import Final

import pytest

from tests.harness.paths import ROOT

COMMITS: Final = {
    9: "eb56743",
    10: "90c8bb6",
    11: "b4a616d0",
    12: "44ef1fb9",
    13: "72d1a3fe",
    14: "408c1f2f",
    15: "07aca86b",
    16: "632416dff",
}
"""Releases 0.2.0 to 0.9.0, by their entry version."""
ENTRY_VERSION: Final = max(COMMITS)
CACHE: Final = ROOT / ".pytest_cache" / "releases" / sys.implementation.cache_tag
"""All tests share one copy of a release, so that its bytecode is compiled once."""
OWN_LIBRARIES: Final = ("apsw", "typer")
"""A release gets its own versions of these: it uses Typer's private names, and during an upgrade
its nodes have another SQLite than their peers."""


def previous_release(folder: Path, entry_version: int = ENTRY_VERSION) -> dict[str, str]:
    """Link `folder` to a release, and return the variables that make `python -m` run it.

    The conditions of 0.2.0 do not work, because their library is no longer installed.
    """
    try:
        folder.symlink_to(packages_of(COMMITS[entry_version]))
    except UnknownCommit as error:
        pytest.skip(str(error))
    return {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


def released_pages(*paths: str) -> dict[str, str]:
    """Return the last release's Markdown files by their paths, or none without the history."""
    command = ["git", "archive", COMMITS[ENTRY_VERSION], *paths]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        return {}
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        pages = [each for each in files if each.name.endswith(".md")]
        return {each.name: files.extractfile(each).read().decode() for each in pages}


class UnknownCommit(Exception):
    """The repository has no such commit, or the commit lacks a package."""


def packages_of(revision: str) -> Path:
    """Return a folder with the packages of any git revision. Its name is the commit's hash."""
    command = ["git", "rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if found.returncode:
        raise UnknownCommit(f'this copy of the repository has no commit "{revision}"')
    folder = CACHE / found.stdout.strip()
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            _extract(folder.name).rename(folder)
    return folder


def _extract(commit: str) -> Path:
    packages = ["cluster", "hooks", "pubsub", "simulation"]
    listing = ["git", "ls-tree", "--name-only", commit, "tremula"]  # formats 3 to 5 have none
    packages += subprocess.check_output(listing, cwd=ROOT, text=True).split()
    archive = subprocess.run(["git", "archive", commit, *packages], cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise UnknownCommit(f"commit {commit[:8]} lacks one of {', '.join(packages)}")
    folder = Path(tempfile.mkdtemp(dir=CACHE))
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    _install_libraries(commit, folder)
    return folder


def _install_libraries(commit: str, folder: Path) -> None:
    project = subprocess.check_output(["git", "show", f"{commit}:pyproject.toml"], cwd=ROOT)
    required = tomllib.loads(project.decode())["project"]["dependencies"]
    libraries = [each for each in required if each.startswith(OWN_LIBRARIES)]
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", folder]
    subprocess.run([*install, *libraries], check=True)
