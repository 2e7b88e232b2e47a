"""Run a release's own tests and examples against the current code. Other arguments go to pytest."""

from __future__ import annotations

import argparse
import gc
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.compatibility.changes import remove_unchanged
from tests.compatibility.moves import copy_in_released_layout, find_moves
from tests.compatibility.pruning import PACKAGES, Pruner
from tests.harness.paths import ROOT
from tests.harness.previous_release import COMMITS, ENTRY_VERSION

FOLDER: Final = Path(__file__).parent
PRODUCT: Final = (*PACKAGES, "clients/python", "clients/typescript/src")
SCOPE: Final = tomllib.loads((FOLDER / "scope.toml").read_text())
EXCEPTIONS: Final = tomllib.loads((FOLDER / "exceptions.toml").read_text())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=COMMITS[ENTRY_VERSION], metavar="COMMIT")
    parser.add_argument(
        "--skip-unchanged", action="store_true", help="skip what the current suite runs unchanged"
    )
    options, arguments = parser.parse_known_args()
    gc.disable()  # the syntax trees of all tests stay in memory, and have no cycles
    command = [sys.executable, "-m", "pytest", "-m", "not full"]
    for test in SCOPE["not_programs"]:
        command.append(f"--deselect={test}" if "::" in test else f"--ignore={test}")
    with tempfile.TemporaryDirectory(prefix="tremula-release-") as folder:
        root, current = Path(folder, "release"), Path(folder, "current")
        root.mkdir()
        moves = find_moves(ROOT, options.release)
        copy_in_released_layout(ROOT, current, moves)
        extract(root, options.release)
        if options.release == EXCEPTIONS["release"]:
            apply_edits(root)
            for commit in SCOPE["test_fixes"]:
                apply_commit(root, commit, moves)
        prune_tests(root)
        install_current_code(root, current)
        if options.skip_unchanged:
            command += remove_unchanged(root, current, SCOPE["rewritten"])
        add_new_helpers(root, current)
        environment = {**os.environ, "PYTHONPATH": str(root)}
        return subprocess.run([*command, *arguments], cwd=root, env=environment).returncode


def extract(root: Path, commit: str) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"this repository lacks commit {commit}: run git fetch --unshallow")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=root, check=True)
    (root / ".git").symlink_to(ROOT / ".git")  # its tests run still older releases


def apply_edits(root: Path) -> None:
    exceptions = [edit for exception in EXCEPTIONS["exception"] for edit in exception["edits"]]
    for name, old, new in exceptions:
        source = (root / name).read_text()
        if source.count(old) != 1:
            sys.exit(f"cannot edit the released {name}: expected {old!r} exactly once")
        (root / name).write_text(source.replace(old, new))


def apply_commit(root: Path, commit: str, moves: Mapping[str, str]) -> None:
    """Apply a later commit, except to files that the release lacks or that will be replaced."""
    show = ["git", "show", "--format=", commit]
    changed = subprocess.check_output(
        [*show, "--name-only", "--diff-filter=M"], cwd=ROOT, text=True
    )
    skipped = (*PRODUCT, *SCOPE["harness"], "docs", "CHANGELOG.md")
    patch = subprocess.check_output(show, cwd=ROOT)
    excluded = []
    for name in changed.splitlines():
        released = moves.get(name, name)
        patch = patch.replace(name.encode(), released.encode())
        if released.startswith(skipped) or not (root / released).exists():
            excluded.append(f"--exclude={released}")
    subprocess.run(["git", "apply", "-C1", *excluded], input=patch, cwd=root, check=True)


def prune_tests(root: Path) -> None:
    pruner = Pruner(root, SCOPE["harness"])
    for pattern in ("conftest.py", "test_*.py"):
        for module in sorted((root / "tests").rglob(pattern)):
            pruner.prune(module)


def install_current_code(root: Path, current: Path) -> None:
    half_written = shutil.ignore_patterns("*.pyc.*")  # other tests may be running
    for name in PRODUCT:
        shutil.rmtree(root / name)
        shutil.copytree(ROOT / name, root / name, ignore=half_written)
    for name in SCOPE["harness"]:
        if (root / name).exists():
            shutil.copy(current / name, root / name)


def add_new_helpers(root: Path, current: Path) -> None:
    """Add the helpers that are newer than the release, because the harness may import them."""
    for file in current.glob("tests/**/*.py"):
        copy = root / file.relative_to(current)
        if not copy.exists() and not file.name.startswith(("test_", "conftest")):
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)


if __name__ == "__main__":
    sys.exit(main())
