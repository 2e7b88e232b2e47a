"""Find what a test uses, by reading its source: helpers, fixtures, programs and examples."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from tests.compatibility.pruning import FUNCTIONS, defined_names

APPLIES_TO_ALL: Final = re.compile(r"pytestmark|autouse|^(def )?pytest_", re.MULTILINE)
LOADS_OWN_MODULE: Final = re.compile(r"(?<!\.)__name__(?! ==)|__file__(?!\)\.(parent|with_name))")
MODULE_LIST: Final = "tests/assertions.py"
"""A plugin of all tests, which names helpers without using them."""
COST_MARKER: Final = re.compile(r"^(@|pytestmark = )pytest\.mark\.(slow|costly)$", re.MULTILINE)
"""`./dev test --ci` runs a test with or without it."""
TEST_MODULE: Final = re.compile(r"\btests(?:\.\w+)+")
PATH: Final = re.compile(r"(?: / f?'\w[\w./-]*(?:'|/(?=\{)))+")  # as in `ROOT / 'docs' / 'a.md'`
WORD: Final = re.compile(r"[\w-]++(?!://)")


@dataclass(frozen=True, eq=False)
class Statement:
    """A top-level statement of a module."""

    file: Path
    node: ast.stmt
    source: str  # without comments, docstrings and `COST_MARKER`
    names: set[str]  # that it defines
    strings: str  # its string literals, one on each line

    @property
    def is_import(self) -> bool:
        return isinstance(self.node, ast.Import | ast.ImportFrom) or "pytest_plugins" in self.names

    @property
    def is_test(self) -> bool:
        return any(name.startswith(("test_", "Test")) for name in self.names)

    @property
    def applies_to_all(self) -> bool:
        """Whether it takes effect even if nothing refers to it."""
        kinds = (*FUNCTIONS, ast.ClassDef, ast.Assign, ast.AnnAssign, ast.Import, ast.ImportFrom)
        if self.names and isinstance(self.node, kinds):
            return APPLIES_TO_ALL.search(self.source) is not None
        return not self.source.startswith("if __name__ ==")


@cache
def statements(file: Path) -> list[Statement]:
    """Return the statements of a module, or none if it does not exist."""
    if not file.is_file():
        return []
    module = ast.parse(COST_MARKER.sub("", file.read_text()))
    for node in ast.walk(module):
        if isinstance(node, (*FUNCTIONS, ast.ClassDef, ast.Module)):
            node.body = [each for each in node.body if not _is_docstring(each)]
    found = []
    for node in module.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = {each.asname or each.name.partition(".")[0] for each in node.names}
        else:
            names = defined_names(node)
        constants = (each.value for each in ast.walk(node) if isinstance(each, ast.Constant))
        strings = "\n".join(each for each in constants if isinstance(each, str))
        found.append(Statement(file, node, ast.unparse(node), names, strings))
    return found


def find_uses(root: Path, test: Statement) -> set[Statement | Path]:
    """Return the statements in `tests/`, and the other files and folders, that a test reaches."""
    reached: set[Statement | Path] = set()
    waiting: set[Statement | Path] = {test}
    while waiting:
        used = waiting.pop()
        reached.add(used)
        if isinstance(used, Statement):
            waiting |= _direct_uses(root, used) - reached
    # A test that names some entries of a folder, such as one runbook, uses only those.
    for folder in [each for each in reached if isinstance(each, Path) and each.is_dir()]:
        words = test.strings.splitlines()
        if named := {path for path in folder.iterdir() if path.stem in words or path.name in words}:
            reached.remove(folder)
            reached |= named
    return reached


@cache
def _direct_uses(root: Path, statement: Statement) -> set[Statement | Path]:
    names = set(statement.strings.splitlines())  # a string can name a fixture or a handler
    used = set(_mentioned_files(root, statement))
    for node in ast.walk(statement.node):
        match node:
            case ast.Name(name) | ast.arg(name):
                names.add(name)
            case ast.ImportFrom(str(module), aliases):
                for alias in aliases:
                    used.update(_imported(root, f"{module}.{alias.name}"))
            case ast.Import(aliases):
                for alias in aliases:
                    used.update(_imported(root, alias.name))
    conftests = [folder / "conftest.py" for folder in _folders_above(root, statement.file)]
    for file in (statement.file, *conftests):
        used.update(each for each in statements(file) if each.names & names)
        used.update(_implicit_statements(file))
    if LOADS_OWN_MODULE.search(statement.source):
        used.update(each for each in statements(statement.file) if not each.is_test)
    return used


@cache
def _implicit_statements(file: Path) -> list[Statement]:
    return [each for each in statements(file) if each.applies_to_all]


def _imported(root: Path, name: str) -> list[Statement]:
    """Return the statements for the dotted name of a module in `tests/`, or of a definition."""
    if not name.startswith("tests."):
        return []
    path = root.joinpath(*name.split("."))
    module = statements(path.with_suffix(".py")) or statements(path / "__main__.py")
    definitions = statements(path.parent.with_suffix(".py"))
    return module or [each for each in definitions if path.name in each.names]


def _mentioned_files(root: Path, statement: Statement) -> Iterator[Statement | Path]:
    """Yield what the strings name: modules, the entries of the same folder, and paths."""
    if statement.file == root / MODULE_LIST:
        return
    for module in TEST_MODULE.findall(statement.strings):
        yield from _imported(root, module)
    words = set(WORD.findall(statement.strings))
    paths = [path for stem, path in _entries(statement.file.parent) if stem in words]
    for expression in PATH.findall(statement.source):
        parts = re.findall(r" / f?'([^']+)", expression)
        candidates = (folder.joinpath(*parts) for folder in _folders_above(root, statement.file))
        paths += [path for path in candidates if path.exists()][:1]
    for path in paths:
        if not path.is_relative_to(root / "tests"):
            yield path
        elif not any(path.rglob("test_*.py")):  # a file, or a sample project
            for file in filter(Path.is_file, (path, *path.rglob("*"))):
                yield from statements(file) if file.suffix == ".py" else [file]


@cache
def _entries(folder: Path) -> list[tuple[str, Path]]:
    return [(path.stem, path) for path in folder.iterdir()]


def _folders_above(root: Path, file: Path) -> list[Path]:
    return [root / folder for folder in file.relative_to(root).parents]


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
