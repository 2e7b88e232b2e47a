"""Find the tests of a release that the current suite already runs as they were released."""

from __future__ import annotations

import ast
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

EXAMPLES: Final = re.compile(r'/ "(README\.md|clients|configs|docs|examples)["/]')
"""A module with such a path may run examples, which can have changed."""
TEST_FUNCTION: Final = re.compile(r"test_\w+")
APPLIES_TO_ALL: Final = re.compile("pytestmark|autouse")
TEST_MODULE: Final = re.compile(r"\btests(?:\.\w+)+")


def remove_unchanged(root: Path, current: Path, harness: Collection[str]) -> list[Path]:
    """Disable the tests in `root` that `current` has too. Return the modules to skip entirely."""
    names = {str(file.relative_to(root)) for file in root.glob("tests/**/*") if file.is_file()}
    edits = {name: _edited_names(root / name, current / name) for name in names - {*harness}}
    changed = [name for name in edits if not all(map(TEST_FUNCTION.fullmatch, edits[name]))]
    empty = []
    for file in find_unchanged(root, changed):
        if edited := edits[str(file.relative_to(root))]:
            tests = set(filter(TEST_FUNCTION.fullmatch, _statements(file).values()))
            with file.open("a") as module:
                module.writelines(f"\n{test}.__test__ = False" for test in sorted(tests - edited))
        else:
            empty.append(file)
    return empty


def _edited_names(released: Path, current: Path) -> set[str]:
    """Return the names of the definitions that have changed, with "" for any other change."""
    if not current.exists():
        return {""}
    if released.read_bytes() == current.read_bytes():
        return set()
    if released.suffix != ".py":
        return {""}
    old, new = _statements(released), _statements(current)
    if any(APPLIES_TO_ALL.search(added) for added in new.keys() - old.keys()):
        return {""}
    return {old[statement] for statement in old.keys() - new.keys()}


def _statements(module: Path) -> dict[str, str]:
    """Map each statement to its name. Imports are left to the surface test."""
    return {
        ast.dump(statement): getattr(statement, "name", "")
        for statement in ast.parse(module.read_text()).body
        if not isinstance(statement, ast.Import | ast.ImportFrom)
    }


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
