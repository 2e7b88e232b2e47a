"""Find the test modules of a release that the current suite already runs as they were released."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

EXAMPLES: Final = re.compile(r'/ "(README\.md|clients|configs|docs|examples)["/]')
"""A module with such a path may run examples, which can have changed."""
TEST_MODULE: Final = re.compile(r"\btests(?:\.\w+)+")


def find_unchanged(root: Path, changed: Collection[str]) -> list[Path]:
    """Return the test modules in `root` that no file in `changed` can affect.

    A module is affected through the modules that it imports, and through the files and folders
    beside it that it mentions.
    """
    sources = {file: file.read_text() for file in root.glob("tests/**/*.py")}
    affected = {root / name for name in changed}
    for path in list(affected):
        while not any(path.parent.glob("test_*.py")):  # it is a part of a sample project
            path = path.parent
        affected.update(file for file in path.parent.glob("*.py") if path.stem in sources[file])
    affected.update(file for file, source in sources.items() if EXAMPLES.search(source))
    uses = {file: _used_modules(root, file, source) for file, source in sources.items()}
    while more := {file for file in uses.keys() - affected if uses[file] & affected}:
        affected |= more
    return sorted(file for file in sources.keys() - affected if file.name.startswith("test_"))


def _used_modules(root: Path, file: Path, source: str) -> set[Path]:
    used = {folder / "conftest.py" for folder in file.parents}
    used.update(file.with_name(name) for name in re.findall(r"\w+\.py\b", source))
    for module in TEST_MODULE.findall(source):
        path = root.joinpath(*module.split("."))
        used.add(path.with_suffix(".py"))
        used.update(each for each in path.glob("*.py") if each.stem in source)  # of a package
    return used
