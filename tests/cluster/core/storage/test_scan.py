"""`cluster node verify` reads every page that a stopped node has stored."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.storage.datadir import INDEX, LOG, STATE
from tests.harness.cli_node import CommandResult, run, running_node
from tests.harness.forking import cluster_command

VISITS = """
import sqlite3, sys
for visit in range(int(sys.argv[1])):
    for path in sys.argv[2:]:
        visitor = sqlite3.connect(path)
        visitor.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        visitor.close()
"""


def _visit(directory: Path, times: int) -> subprocess.Popen[bytes]:
    """Start a program that opens, reads and closes the databases, as `sqlite3` does."""
    files = [str(directory / "data" / name) for name in (STATE, INDEX)]
    return subprocess.Popen([sys.executable, "-c", VISITS, str(times), *files])


def _verify(directory: Path) -> CommandResult:
    return run("node", "verify", "--config", str(directory / "node.toml"))


def _copied(stopped: Path, directory: Path) -> Path:
    """Copy a stopped node's data, and write a configuration file for the copy."""
    copy = directory / "copy"
    shutil.copytree(stopped / "data", copy)
    text = (stopped / "node.toml").read_text().replace('"data"', '"copy"')
    (directory / "node.toml").write_text(text)
    return copy


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of a node that ran, wrote a key and stopped."""
    directory = tmp_path_factory.mktemp("stopped")
    with running_node(directory) as endpoint:
        assert run("kv", "put", "k", "v" * 100, "--endpoints", endpoint).code == 0
        running = _verify(directory)
        assert (running.code, "is running" in running.err) == (1, True)
    return directory


def test_an_intact_directory_passes(stopped: Path) -> None:
    """After a clean stop, every page and entry is valid."""
    sound = _verify(stopped)
    assert sound.code == 0
    assert sound.out.endswith(f"entries of {LOG} are sound\n")


@pytest.mark.parametrize("name", [STATE, LOG])
def test_flipped_byte_and_missing_file_are_found(stopped: Path, tmp_path: Path, name: str) -> None:
    """Both a corrupt byte and a missing file fail the check."""
    copy = _copied(stopped, tmp_path)
    data = bytearray((copy / name).read_bytes())
    data[data.index(b"v" * 100)] ^= 0xFF
    (copy / name).write_bytes(data)
    rotten = _verify(tmp_path)
    assert (rotten.code, f"{name} is corrupt" in rotten.err) == (1, True)
    (copy / name).unlink()
    assert _verify(tmp_path).code == 1


@pytest.mark.slow
@pytest.mark.parametrize("command", [["verify"], ["recover", "--yes"], ["start"]])
def test_a_format_before_the_first_release_is_refused(
    stopped: Path, tmp_path: Path, command: list[str]
) -> None:
    """Every command that would use the data prints a one-line error."""
    connection = state.connect(_copied(stopped, tmp_path) / STATE)
    connection.execute("UPDATE entry_format SET version = 2")
    connection.close()
    arguments = ["node", *command, "--config", str(tmp_path / "node.toml")]
    # Not in this process, whose scheduling policy and limits `start` would change for later tests.
    program = [*cluster_command(os.environ), *arguments]
    refused = subprocess.run(program, capture_output=True, text=True, check=False)
    assert (refused.returncode, "before the first release" in refused.stderr) == (1, True)
    assert refused.stderr.count("\n") == 1


def test_other_folder_is_no_data_directory(tmp_path: Path) -> None:
    """A directory that no node has used is rejected."""
    (tmp_path / "node.toml").write_text('[node]\nname = "a"\ndata_dir = "."\n')
    refused = _verify(tmp_path)
    assert (refused.code, "is not the data directory of a node" in refused.err) == (2, True)


@pytest.mark.slow
def test_external_readers_do_not_harm_a_running_node(tmp_path: Path) -> None:
    """During and after the node's own scan, it keeps writing and loses nothing from its WAL
    file."""
    with running_node(tmp_path) as endpoint:
        at = ("--endpoints", endpoint)
        visitor = _visit(tmp_path, 300)
        for number in range(3):
            assert run("doctor", "--deep", *at).code == 0
            assert run("kv", "put", f"during/{number}", "x", *at).code == 0
        assert visitor.wait(30) == 0
        assert _visit(tmp_path, 1).wait(30) == 0
        assert (tmp_path / "data" / f"{STATE}-wal").exists()
        assert run("kv", "put", "after", "x", *at).code == 0
        assert run("doctor", "--deep", *at).code == 0
    assert _verify(tmp_path).code == 0
