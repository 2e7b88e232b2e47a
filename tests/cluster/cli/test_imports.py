"""What a command imports: its processor time is that of its imports."""

import subprocess
import sys

import pytest

from tests.real.ports import free_ports

MODULES_MAX = 380  # without ours and trio's a bare Python has some 70
"""Modules that only servers, handlers or rare commands need."""
SLOW = (
    "pydantic", "cryptography", "rich", "apsw", "importlib.metadata", "cel", "hooks.execution",
    "encodings.idna",
)  # fmt: skip


def _imported(*arguments: str) -> set[str]:
    """The modules that are there when the command has ended."""
    code = (
        "import atexit, sys; atexit.register(lambda: print(*sys.modules, file=sys.stderr));"
        f"sys.argv = ['cluster', *{arguments!r}]; from cluster.cli import main; main()"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return set(ran.stderr.splitlines()[-1].split())


@pytest.mark.parametrize(
    "command", [("kv", "get", "k"), ("kv", "put", "k", "v"), ("pub", "a.b", "1")]
)
def test_a_short_command_imports_no_server(command: tuple[str, ...]) -> None:
    """It asks, and ends: here of nobody, which is told without a large library too."""
    nobody = f"127.0.0.1:{free_ports().client}"
    imported = _imported(*command, "--endpoints", nobody, "--timeout", "0.1")
    assert "cluster.client.client" in imported
    assert [name for name in SLOW if name in imported] == []
    assert len(imported) < MODULES_MAX


def test_the_version_needs_no_command_line() -> None:
    """Scripts ask for it again and again."""
    assert "typer" not in _imported("--version")


@pytest.mark.parametrize("arguments", [("--help",), ("kv", "--help")])
def test_help_imports_no_command_that_it_only_names(arguments: tuple[str, ...]) -> None:
    """Completion reads the same lists."""
    assert "cluster.cli.transfer" not in _imported(*arguments)
