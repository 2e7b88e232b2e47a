"""Copy the current checkout with its tests and helpers at the paths that they had in a release.

The release's tests can then import the current helpers, and be compared with the current tests.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.compatibility.uses import TEST_MODULE


def find_moves(checkout: Path, release: str) -> dict[str, str]:
    """Map the path of each moved file in `tests/` to its path in the release.

    This follows one commit at a time, because git recognizes a move only if little else changes.
    """
    options = ["--reverse", "--format=", "--name-status", "--find-renames", "--diff-filter=R"]
    command = ["git", "log", *options, "-l0", f"{release}..", "--", "tests"]
    released_paths: dict[str, str] = {}
    for line in subprocess.check_output(command, cwd=checkout, text=True).splitlines():
        _, old, new = line.split("\t")
        released_paths[new] = released_paths.pop(old, old)
    return released_paths


def copy_in_released_layout(checkout: Path, target: Path, moves: Mapping[str, str]) -> None:
    """Copy `tests/` with the moves undone, also in imports. Link to everything else."""
    modules = {_module(new): _module(old) for new, old in moves.items() if new.endswith(".py")}

    def rename(match: re.Match[str]) -> str:
        parts = match[0].split(".")
        for length in range(len(parts), 1, -1):
            if module := modules.get(".".join(parts[:length])):
                return ".".join([module, *parts[length:]])
        return match[0]

    for file in (checkout / "tests").rglob("*"):
        if not file.is_file() or file.suffix == ".pyc":
            continue
        name = file.relative_to(checkout).as_posix()
        copy = target / moves.get(name, name)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".py":
            copy.write_text(TEST_MODULE.sub(rename, file.read_text()))
        else:
            copy.symlink_to(file)
    for entry in checkout.iterdir():
        if entry.name != "tests":
            (target / entry.name).symlink_to(entry)


def _module(path: str) -> str:
    return path.removesuffix(".py").replace("/", ".")
