"""The modules that a command imports, which dominate its CPU time."""

import subprocess
import sys

import pytest

from tests.harness.ports import free_ports

MODULES_MAX = 440  # a bare Python has about 70
"""Modules that only servers, handlers or rare commands need."""
SLOW = (
    "pydantic", "cryptography", "rich", "apsw", "importlib.metadata", "cel_expr_python",
    "hooks.execution", "encodings.idna",
)  # fmt: skip


def _imported(*arguments: str) -> set[str]:
    """Return the modules that are loaded when the command exits."""
    code = (
        "import atexit, sys; atexit.register(lambda: print(*sys.modules, file=sys.stderr));"
        f"sys.argv = ['cluster', *{arguments!r}]; from cluster.cli import main; main()"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return set(ran.stderr.splitlines()[-1].split())


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("kv", "get", "k"), ("kv", "put", "k", "v"), ("pub", "a.b", "1")]
)
def test_a_short_command_imports_no_server(command: tuple[str, ...]) -> None:
    """Even the error for an unreachable node needs no large library."""
    nobody = f"127.0.0.1:{free_ports().client}"
    imported = _imported(*command, "--endpoints", nobody, "--timeout", "0.1")
    assert "tremula.client.api.client" in imported
    assert [name for name in SLOW if name in imported] == []
    assert len(imported) < MODULES_MAX


def test_the_version_needs_no_command_line() -> None:
    """Scripts call `--version` often."""
    assert "typer" not in _imported("--version")


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("--help",), ("kv", "--help")])
def test_help_does_not_import_the_commands_that_it_lists(arguments: tuple[str, ...]) -> None:
    """Completion reads the same lists."""
    assert "cluster.cli.import_export.transfer" not in _imported(*arguments)


@pytest.mark.slow
def test_the_gateway_of_a_node_imports_no_state_machine() -> None:
    """It is a client of its node."""
    code = "import sys, cluster.gateway.__main__, cluster.gateway.server; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"apsw", "pubsub"}.isdisjoint(imported)
