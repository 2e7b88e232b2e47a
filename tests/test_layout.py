"""Check the rules of tests/README.md: where a test belongs, and what may import what."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.assertions import MODULES
from tests.harness.paths import ROOT
from tremula.requests.features import FEATURES

TESTS = ROOT / "tests"
FILES_MAX = 25

# Folders that divide the tests of one source folder by subject.
SUBJECT_FOLDERS = {
    "cluster/core/raft/log",
    "cluster/core/raft/paper",
    "cluster/core/raft/transport",
    "cluster/features/handlers/calls",
    "hooks/deploys",
    "hooks/execution/handovers",
    "simulation/derived",
    "simulation/month",
    "simulation/mutants",
    "tremula/workflows/failures",
}

_TIER = r"mark\.(slow|full)"
_REFERENCE = re.compile(r"(tests(?<![\w.]tests)(?:\.\w+)*)(?: import (\([^)]*\)|.*))?")


def _names_in(source: str) -> Iterator[str]:
    """Yield the dotted names in `tests` that a source imports, or names in a string."""
    for module, imported in _REFERENCE.findall(source):
        if imported:
            yield from (f"{module}.{name}" for name in re.findall(r"\w+", imported))
        elif module != "tests":
            yield module


def _references(*folders: str) -> list[tuple[str, str]]:
    """Return a pair (file, dotted name) for each use of `tests` in these folders."""
    return [
        (path.relative_to(ROOT).as_posix(), name)
        for folder in folders
        for path in sorted((ROOT / folder).rglob("*.py"))
        if path != Path(__file__)
        for name in _names_in(path.read_text())
    ]


def test_folders_mirror_the_source() -> None:
    """Any other folder with tests is a listed subject, or a suite that the README describes."""
    suites = re.findall(r"\[(\w+)/\]", (TESTS / "README.md").read_text())
    folders = {path.parent.relative_to(TESTS) for path in TESTS.rglob("test_*.py")}
    without_source = {
        folder.as_posix()
        for folder in folders
        if not (ROOT / folder).is_dir() and folder.parts[0] not in suites
    }
    assert without_source == SUBJECT_FOLDERS


def _has_default_test(module: Path) -> bool:
    """Return whether a module has a test function without a tier's marker."""
    source = module.read_text()
    if re.search(f"^pytestmark.*{_TIER}", source, re.MULTILINE):
        return False
    tests = [n for n in ast.parse(source).body if getattr(n, "name", "").startswith("test_")]
    return any(not re.search(_TIER, ast.unparse(test)) for test in tests)


@pytest.mark.parametrize("package", [each.package for each in FEATURES if each.package])
def test_the_default_tier_covers_every_feature(package: str) -> None:
    """A feature keeps its cheapest tests there, even if they cost more than others may."""
    folder = TESTS.joinpath(*package.split("."))
    assert any(map(_has_default_test, folder.rglob("test_*.py")))


def test_no_folder_is_crowded() -> None:
    """The limit counts test files and shared modules."""
    sizes = Counter(path.parent for path in TESTS.rglob("*.py"))
    assert {folder: size for folder, size in sizes.items() if size > FILES_MAX} == {}


def test_nothing_imports_a_test_file() -> None:
    """This includes the scripts that tests keep in strings."""
    test_files = {
        ".".join(p.relative_to(ROOT).with_suffix("").parts) for p in TESTS.rglob("test_*.py")
    }
    wrong = [
        (file, name)
        for file, name in _references("benchmarks", "proofs", "tests")
        if name in test_files or name.rpartition(".")[0] in test_files
    ]
    assert wrong == []


def test_benchmarks_and_proofs_use_only_the_harness() -> None:
    """The harness itself needs no other part of the tests."""
    references = _references("benchmarks", "proofs", "tests/harness")
    assert [
        (file, name) for file, name in references if not name.startswith("tests.harness.")
    ] == []


def test_the_modules_with_rewritten_assertions_exist() -> None:
    """pytest would silently ignore the old name of a module that has moved."""
    assert [name for name in MODULES if not (ROOT / f"{name.replace('.', '/')}.py").exists()] == []


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("from tests.a import (\n    b,\n    c,\n)", ["tests.a.b", "tests.a.c"]),
        ("from tests import a", ["tests.a"]),
        ("import tests.a", ["tests.a"]),
        ('modules = ["tests.a.b"]', ["tests.a.b"]),
        ("import tooz.tests.a  # for the tests.", []),
    ],
)
def test_references_are_found(source: str, names: list[str]) -> None:
    """The tests of other packages, and the word in a sentence, are no references."""
    assert list(_names_in(source)) == names
