"""Which of a release's tests run against the current code."""

import re
import shutil
from pathlib import Path

import pytest

from tests.compatibility.changes import find_unchanged, remove_unchanged
from tests.compatibility.pruning import Pruner

RELEASE = {
    "tremula/__init__.py": 'from tremula.inner import Blocking as Client\n__all__ = ["Client"]',
    "tests/conftest.py": "from cluster.core import Machine\ndef machine(): return Machine()",
    "tests/a/helper.py": "from pubsub import log\ndef peek(): log\ndef wait(): pass",
    "tests/a/test_alone.py": 'FOLDER = "project"',
    "tests/b/test_example.py": 'PATH = ROOT / "examples/shop"',
    "tests/b/test_other.py": "",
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


@pytest.mark.parametrize(
    ("changed", "unchanged"),
    [
        ("tests/b/test_other.py", ["test_alone", "test_mixed"]),
        ("tests/a/helper.py", ["test_alone", "test_other"]),
        ("tests/a/project/settings.toml", ["test_mixed", "test_other"]),
    ],
)
def test_a_change_brings_back_the_released_tests(
    root: Path, changed: str, unchanged: list[str]
) -> None:
    """Tests of examples always run."""
    assert [file.stem for file in find_unchanged(root, [changed])] == unchanged


@pytest.mark.parametrize(
    ("old", "new", "disabled"),
    [
        ("wait(Blocking())", "pass", ["attribute", "fixture", "helper", "import"]),
        ("def test_public", "pytestmark = skip\ndef test_public", []),
    ],
)
def test_an_edited_test_runs_as_it_was_released(
    root: Path, tmp_path_factory: pytest.TempPathFactory, old: str, new: str, disabled: list[str]
) -> None:
    """The other tests of its module run only if the edit can affect them."""
    name = "tests/b/test_mixed.py"
    current = shutil.copytree(root, tmp_path_factory.mktemp("checkout") / "current")
    (current / name).write_text(RELEASE[name].replace(old, new))
    assert root / name not in remove_unchanged(root, current, harness=[])
    assert re.findall(r"test_(\w+)\.__test__", (root / name).read_text()) == disabled
