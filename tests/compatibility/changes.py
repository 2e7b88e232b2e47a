"""Find the tests of a release that the current suite already runs as they were released."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from functools import cache
from pathlib import Path
from typing import Final

from tests.compatibility.uses import Statement, find_uses, statements

CAUSES_SHOWN: Final = 5
CODE_BLOCK: Final = re.compile(r"```.*?```", re.DOTALL)
HELPER_FOLDERS: Final = ("benchmarks", "proofs", "tests")


def remove_unchanged(root: Path, current: Path, rewritten: Collection[str] = ()) -> list[str]:
    """Disable the tests in `root` that `current` has too. Return the options that pytest needs.

    `rewritten` names the helpers whose source differs although they do the same.
    """
    options = []
    causes: Counter[str] = Counter()
    for file in sorted(root.glob("tests/**/test_*.py")):
        tests = [each for each in statements(file) if each.is_test]
        unchanged = []
        for test in tests:
            changes = [
                used
                for used in find_uses(root, test)
                if isinstance(used, Path) or used.names.isdisjoint(rewritten)
                if _has_changed(root, current, used)
            ]
            causes.update({_describe(root, change) for change in changes})
            if not changes:
                unchanged += test.names
            elif "parametrize('page'," in test.source:
                name = f"{file.relative_to(root)}::{min(test.names)}"
                pages = _unchanged_pages(root, current, changes)
                options += [f"--deselect={name}[{page}]" for page in sorted(pages)]
        if len(unchanged) == len(tests):
            options.append(f"--ignore={file}")
        else:
            with file.open("a") as module:
                module.writelines(f"\n{name}.__test__ = False" for name in unchanged)
    for cause, count in causes.most_common(CAUSES_SHOWN):
        print(f"{count} test functions run because {cause} has changed", flush=True)
    return options


def _unchanged_pages(root: Path, current: Path, changes: list[Statement | Path]) -> set[str]:
    """Return the names of the unchanged pages, if only folders of the manual have changed."""
    if not all(isinstance(each, Path) and each.is_relative_to(root / "docs") for each in changes):
        return set()
    pages = [page for folder in changes for page in folder.rglob("*.md")]
    changed = {page.stem for page in pages if _has_changed(root, current, page)}
    return {page.stem for page in pages} - changed


@cache
def _has_changed(root: Path, current: Path, used: Statement | Path) -> bool:
    if isinstance(used, Path):
        return _path_has_changed(used, current / used.relative_to(root))
    if used.is_import:
        return False  # the surface test checks the imported names
    module = statements(current / used.file.relative_to(root))
    released = {each.source for each in statements(used.file)}
    added = (each for each in module if each.source not in released and not each.is_import)
    if any(each.applies_to_all for each in added):
        return True
    if any(each.source == used.source for each in module):
        return False
    is_redefined = any(each.names & used.names for each in module if not each.is_import)
    return used.is_test or is_redefined or used.source not in _moved_helpers(root, current)


def _path_has_changed(released: Path, current: Path) -> bool:
    """Ignore new files, and the prose of a page."""
    if released.name == "__pycache__":
        return False
    if not current.exists():
        return True
    if released.is_dir():
        return any(_path_has_changed(path, current / path.name) for path in released.iterdir())
    if released.suffix == ".md":
        return CODE_BLOCK.findall(released.read_text()) != CODE_BLOCK.findall(current.read_text())
    return released.read_bytes() != current.read_bytes()


@cache
def _moved_helpers(root: Path, current: Path) -> set[str]:
    """Return the source of each statement in the modules that are new since the release."""
    files = (file for folder in HELPER_FOLDERS for file in (current / folder).rglob("*.py"))
    new_files = (file for file in files if not (root / file.relative_to(current)).exists())
    return {each.source for file in new_files for each in statements(file)}


def _describe(root: Path, used: Statement | Path) -> str:
    file = used if isinstance(used, Path) else used.file
    return str(file.relative_to(root))
