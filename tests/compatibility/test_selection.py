"""Which of a release's tests run against the current code."""

import re
import shutil
from pathlib import Path

import pytest

from tests.compatibility.changes import remove_unchanged
from tests.compatibility.moves import copy_in_released_layout
from tests.compatibility.pruning import Pruner

RELEASE = {
    "tremula/__init__.py": 'from tremula.inner import Blocking as Client\n__all__ = ["Client"]',
    "tests/conftest.py": "from cluster.core import Machine\ndef machine(): return Machine()",
    "tests/assertions.py": 'register("tests.a.program")',
    "tests/a/conftest.py": 'pytest_plugins = ["tests.assertions"]',
    "tests/a/helper.py": "from pubsub import log\ndef peek(): log\ndef wait(): pass",
    "tests/a/program.py": '"""Its purpose."""\nLIMIT = 1',
    "tests/a/project/settings.toml": "debug = true",
    "docs/first.md": "Prose\n```\ncode\n```",
    "docs/second.md": "```\ncode\n```",
    "tests/a/test_files.py": """
DOCS = ROOT / "docs"
def test_project(): run("project")
def test_program(): run("-m", "tests.a.program")
def test_page(): follow(DOCS, "first")
def test_manual(): build(DOCS)
""",
    "tests/b/test_mixed.py": """
from tests.a.helper import peek, wait
from tremula.inner import Blocking, Engine
def test_public(): wait(Blocking())
def test_import(): Engine()
def test_helper(): peek()
def test_fixture(machine): pass
def test_attribute(): Blocking()._engine
""",
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, source in RELEASE.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    return tmp_path


def test_only_public_tests_remain(root: Path) -> None:
    """They import exported names from the public module, so the internal one may move."""
    module = root / "tests/b/test_mixed.py"
    Pruner(root, harness=[]).prune(module)
    assert re.findall(r"def (\w+)", module.read_text()) == ["test_public"]
    assert "from tremula import Client as Blocking\n" in module.read_text()


@pytest.fixture
def current(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return shutil.copytree(root, tmp_path_factory.mktemp("checkout") / "current")


def selected(root: Path, current: Path) -> set[str]:
    options = remove_unchanged(root, current)
    modules = [each for each in root.rglob("test_*.py") if f"--ignore={each}" not in options]
    source = "\n".join(module.read_text() for module in modules)
    disabled = re.findall(r"test_(\w+)\.__test__", source)
    return set(re.findall(r"def test_(\w+)", source)) - set(disabled)


@pytest.mark.parametrize(
    ("name", "old", "new", "tests"),
    [
        ("tests/b/test_mixed.py", "wait(Blocking())", "pass", "public"),
        ("tests/conftest.py", "Machine()", "None", "fixture"),
        ("tests/a/helper.py", "peek(): log", "peek(): pass", "helper public"),  # one import
        ("tests/a/program.py", "1", "2", "program"),
        ("tests/a/program.py", "purpose", "job", ""),
        ("tests/a/project/settings.toml", "true", "false", "project"),
        ("tests/a/test_files.py", '"docs"', '"pages"', "page manual"),
        ("tests/a/test_files.py", "\nD", "pytestmark = skip\nD", "project program page manual"),
        ("tests/a/test_files.py", "def test_page", "@pytest.mark.slow\ndef test_page", ""),
        ("tests/a/test_files.py", "def test_page", "@pytest.mark.costly\ndef test_page", ""),
        ("tests/a/test_files.py", "def test_page", "@pytest.mark.full\ndef test_page", "page"),
        ("docs/first.md", "code", "other", "page manual"),
        ("docs/second.md", "code", "other", "manual"),
        ("docs/first.md", "Prose", "Text", ""),
    ],
)
def test_a_change_brings_back_the_tests_that_it_can_affect(
    root: Path, current: Path, name: str, old: str, new: str, tests: str
) -> None:
    """The current suite runs the others as they were released."""
    (current / name).write_text(RELEASE[name].replace(old, new))
    assert selected(root, current) == set(tests.split())


@pytest.mark.parametrize(("body", "skipped"), [("follow", ["second"]), ("skim", [])])
def test_a_changed_page_brings_back_only_its_case(
    root: Path, current: Path, body: str, skipped: list[str]
) -> None:
    """If the test itself has changed, all its cases run."""
    test = '@pytest.mark.parametrize("page", PAGES)\ndef test_each(page): {}(ROOT / "docs", page)'
    (root / "tests/test_pages.py").write_text(test.format("follow"))
    (current / "tests/test_pages.py").write_text(test.format(body))
    (current / "docs/first.md").write_text("```\nother\n```")
    assert re.findall(r"test_each\[(\w+)", str(remove_unchanged(root, current))) == skipped


def test_a_folder_of_test_folders_is_no_sample_project(root: Path, current: Path) -> None:
    """A string such as "cluster" would otherwise make a test depend on all of `tests/cluster`."""
    for checkout, body in ((root, "pass"), (current, "other()")):
        (checkout / "tests/test_command.py").write_text('def test_command(): run("cluster")')
        (checkout / "tests/cluster/core").mkdir(parents=True)
        (checkout / "tests/cluster/core/test_core.py").write_text(f"def test_core(): {body}")
    assert selected(root, current) == {"core"}


def test_a_helper_may_move(root: Path, current: Path) -> None:
    """A test that has moved runs again, because it may have other fixtures now."""
    (current / "tests/a/helper.py").rename(current / "tests/b/helper.py")
    (current / "tests/a/test_files.py").rename(current / "tests/b/test_files.py")
    assert selected(root, current) == {"project", "program", "page", "manual"}


def test_known_moves_are_undone(root: Path, current: Path) -> None:
    """That includes the names of modules in strings."""
    (current / "tests/a/program.py").rename(current / "tests/b/tool.py")
    module = (current / "tests/a/test_files.py").rename(current / "tests/b/test_files.py")
    module.write_text(module.read_text().replace("tests.a.program", "tests.b.tool"))
    moves = {
        "tests/b/tool.py": "tests/a/program.py",
        "tests/b/test_files.py": "tests/a/test_files.py",
    }
    restored = current.with_name("restored")
    copy_in_released_layout(current, restored, moves)
    assert selected(root, restored) == set()
