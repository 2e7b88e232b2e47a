"""The `tremula` module: its exports, lazy loading, and name clashes with users' files."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import tremula
from tests.harness.paths import ROOT


def run(folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    """Run a program with `folder` as the working directory."""
    (folder / "program.py").write_text(program)
    return subprocess.run(
        [sys.executable, "program.py"],
        cwd=folder, capture_output=True, text=True, timeout=60, check=False,
        env={"PYTHONPATH": str(ROOT)},
    )  # fmt: skip


def test_type_checkers_and_python_find_the_same_names() -> None:
    """The imports for type checkers match the lazy exports."""
    tree = ast.parse(Path(tremula.__file__).read_text())
    block = next(node for node in tree.body if isinstance(node, ast.If))
    for node in block.body:
        assert isinstance(node, ast.ImportFrom)
        for alias in node.names:
            module, _, name = tremula._HOMES[alias.asname or alias.name].partition(":")
            assert module == (node.module if name else f"{node.module}.{alias.name}")
            assert name in ("", alias.name)
    assert sorted(tremula.__all__) == sorted(tremula._HOMES)
    for name in tremula.__all__:
        assert getattr(tremula, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = tremula.nothing


def test_importing_an_effect_does_not_load_the_client(tmp_path: Path) -> None:
    """Names are loaded at their first use."""
    result = run(tmp_path, "import sys\nfrom tremula import put\nprint('trio' in sys.modules)")
    assert (result.stdout, result.stderr) == ("False\n", "")


@pytest.mark.slow
def test_a_loaded_name_costs_no_count_of_frozen_objects(tmp_path: Path) -> None:
    """The count takes time for each object, and the fake cluster looks up names in every test."""
    program = (
        "import gc, tremula.testing\n"
        "tremula.testing.HookRun\n"
        "gc.get_freeze_count = lambda: print('counted')\n"
        "print(tremula.testing.HookRun.__name__)"
    )
    assert run(tmp_path, program).stdout == "HookRun\n"


def test_loading_a_name_keeps_the_collector_as_it_was(tmp_path: Path) -> None:
    """A server that freezes its objects before it forks relies on that."""
    program = (
        "import gc, tremula\n"
        "before = gc.get_freeze_count()\n"
        "tremula.put\n"
        "print(gc.isenabled(), gc.get_freeze_count() == before)\n"
        "gc.freeze()\n"
        "tremula.Timeout\n"
        "print(gc.get_freeze_count() > before)"
    )
    assert run(tmp_path, program).stdout == "True True\nTrue\n"


@pytest.mark.slow
def test_files_of_the_user_may_have_the_names_of_our_packages(tmp_path: Path) -> None:
    """Both the user's modules and ours are importable, and a same-named script is not run."""
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks" / "__init__.py").write_text("from tremula import hook\nMINE = 5")
    (tmp_path / "hooks" / "orders.py").write_text("from tremula import put")
    (tmp_path / "cluster.py").write_text("raise SystemExit('it was run')")
    result = run(
        tmp_path,
        "from tremula import open_client, put\n"
        "from hooks import MINE\n"
        "import hooks.orders, hooks.limits\n"
        "print(MINE, hooks.orders.put is put and bool(hooks.limits.DEFAULT_LIMITS))",
    )
    assert (result.stdout, result.stderr) == ("5 True\n", "")


@pytest.mark.slow
def test_unresolvable_name_clash_is_reported(tmp_path: Path) -> None:
    """If the user's same-named module is imported first, the error names the user's package."""
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks" / "__init__.py").touch()
    (tmp_path / "hooks" / "limits.py").touch()
    result = run(tmp_path, "import hooks.limits\nfrom tremula.testing import Cluster")
    last = result.stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: {tmp_path}/hooks/__init__.py shadows a Tremula")


@pytest.mark.slow
def test_a_file_called_like_a_module_of_python_is_named(tmp_path: Path) -> None:
    """A `queue.py` next to the program breaks trio, and the error names that file."""
    (tmp_path / "queue.py").write_text("WAITING = []")
    (tmp_path / "cluster.py").touch()
    program = "import tremula\nwith tremula.open_client('127.0.0.1:1') as client: client.watch('')"
    result = run(tmp_path, program)
    last = result.stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: {tmp_path}/queue.py shadows a standard library module")


@pytest.mark.slow
def test_testing_module_is_lazy(tmp_path: Path) -> None:
    """`tremula.testing` exports the simulator and loads it lazily."""
    result = run(
        tmp_path,
        "import sys, tremula.testing\n"
        "print('trio' in sys.modules)\n"
        "from tremula.testing import Cluster, SimulatedCluster\n"
        "print(SimulatedCluster.__module__)",
    )
    assert (result.stdout, result.stderr) == ("False\nsimulation.testing.simulated\n", "")
