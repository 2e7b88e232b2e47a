"""The module `tremula`: what it exports, what that costs, and what a user's own files do to it."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import tremula

ROOT = Path(__file__).parents[1]


def run(folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    """Run a program as somebody does who stands in the folder."""
    (folder / "program.py").write_text(program)
    return subprocess.run(
        [sys.executable, "program.py"],
        cwd=folder, capture_output=True, text=True, timeout=60, check=False,
        env={"PYTHONPATH": str(ROOT)},
    )  # fmt: skip


def test_type_checkers_and_python_find_the_same_names() -> None:
    """What is imported for types alone is what a name leads to."""
    tree = ast.parse(Path(tremula.__file__).read_text())
    block = next(node for node in tree.body if isinstance(node, ast.If))
    for node in block.body:
        assert isinstance(node, ast.ImportFrom)
        for alias in node.names:
            home, _, name = tremula._HOMES[alias.asname or alias.name].partition(":")
            assert home == (node.module if name else f"{node.module}.{alias.name}")
            assert name in ("", alias.name)
    assert sorted(tremula.__all__) == sorted(tremula._HOMES)
    for name in tremula.__all__:
        assert getattr(tremula, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = tremula.nothing


def test_who_imports_an_effect_pays_for_no_client(tmp_path: Path) -> None:
    """Names are loaded at their first use."""
    ran = run(tmp_path, "import sys\nfrom tremula import put\nprint('trio' in sys.modules)")
    assert (ran.stdout, ran.stderr) == ("False\n", "")


def test_files_of_the_user_may_have_the_names_of_our_packages(tmp_path: Path) -> None:
    """Both are found; a script beside the program is not run by that."""
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks" / "__init__.py").write_text("from tremula import hook\nMINE = 5")
    (tmp_path / "hooks" / "orders.py").write_text("from tremula import put")
    (tmp_path / "cluster.py").write_text("raise SystemExit('it was run')")
    ran = run(
        tmp_path,
        "from tremula import open_client, put\n"
        "from hooks import MINE\n"
        "import hooks.orders, hooks.effects\n"
        "print(MINE, hooks.orders.put is hooks.effects.put)",
    )
    assert (ran.stdout, ran.stderr) == ("5 True\n", "")


def test_what_python_cannot_do_is_said(tmp_path: Path) -> None:
    """Two modules of one name, the user's imported first: one sentence names the folder."""
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks" / "__init__.py").touch()
    (tmp_path / "hooks" / "effects.py").touch()
    ran = run(tmp_path, "import hooks.effects\nfrom tremula import put")
    last = ran.stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: {tmp_path}/hooks/__init__.py shadows a Tremula")


def test_a_file_called_like_a_module_of_python_is_named(tmp_path: Path) -> None:
    """A `queue.py` beside the program stops trio: what is said names this file and no other."""
    (tmp_path / "queue.py").write_text("WAITING = []")
    (tmp_path / "cluster.py").touch()
    ran = run(tmp_path, "from tremula import open_client")
    last = ran.stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: {tmp_path}/queue.py shadows a standard library module")


def test_what_tests_of_hooks_import(tmp_path: Path) -> None:
    """`tremula.testing` has what the simulator offers, and loads it at its first use."""
    ran = run(
        tmp_path,
        "import sys, tremula.testing\n"
        "print('trio' in sys.modules)\n"
        "from tremula.testing import Cluster, SimulatedCluster\n"
        "print(SimulatedCluster.__module__)",
    )
    assert (ran.stdout, ran.stderr) == ("False\nsimulation.testing.simulated\n", "")
