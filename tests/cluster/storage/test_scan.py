"""`cluster node verify`: what a stopped node has stored, read to the last page."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.machine import state
from cluster.storage.datadir import INDEX, LOG, STATE
from tests.cluster.cli_node import Ran, run, running_node

VISITS = """
import sqlite3, sys
for visit in range(int(sys.argv[1])):
    for path in sys.argv[2:]:
        visitor = sqlite3.connect(path)
        visitor.execute("SELECT count(*) FROM sqlite_schema").fetchone()
        visitor.close()
"""


def _visit(directory: Path, times: int) -> subprocess.Popen[bytes]:
    """Another program that opens the databases, reads and closes them, as `sqlite3` does."""
    files = [str(directory / "data" / name) for name in (STATE, INDEX)]
    return subprocess.Popen([sys.executable, "-c", VISITS, str(times), *files])


def _verify(directory: Path) -> Ran:
    return run("node", "verify", "--config", str(directory / "node.toml"))


def _copied(stopped: Path, directory: Path) -> Path:
    """The data of a node that stopped, with a file of its own beside it."""
    copy = directory / "copy"
    shutil.copytree(stopped / "data", copy)
    text = (stopped / "node.toml").read_text().replace('"data"', '"copy"')
    (directory / "node.toml").write_text(text)
    return copy


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a node that ran, wrote something and stopped."""
    directory = tmp_path_factory.mktemp("stopped")
    with running_node(directory) as endpoint:
        assert run("kv", "put", "k", "v" * 100, "--endpoints", endpoint).code == 0
        running = _verify(directory)
        assert (running.code, "is running" in running.err) == (1, True)
    return directory


def test_sound_directory_is_called_sound(stopped: Path) -> None:
    """After a clean stop every page and every entry is as it should be."""
    sound = _verify(stopped)
    assert sound.code == 0
    assert sound.out.endswith(f"entries of {LOG} are sound\n")


@pytest.mark.parametrize("name", [STATE, LOG])
def test_flipped_byte_and_missing_file_are_found(stopped: Path, tmp_path: Path, name: str) -> None:
    """One byte that rotted, and a file that is gone, are named with what to do."""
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
def test_what_is_older_than_the_first_release_is_refused(
    stopped: Path, tmp_path: Path, command: list[str]
) -> None:
    """By all that would go on with it, in one sentence."""
    connection = state.connect(_copied(stopped, tmp_path) / STATE)
    connection.execute("UPDATE entry_format SET version = 2")
    connection.close()
    refused = run("node", *command, "--config", str(tmp_path / "node.toml"))
    assert (refused.code, "before the first release" in refused.err) == (1, True)
    assert refused.err.count("\n") == 1


def test_other_folder_is_no_data_directory(tmp_path: Path) -> None:
    """A folder that no node has used is refused as such."""
    (tmp_path / "node.toml").write_text('[node]\nname = "a"\ndata_dir = "."\n')
    refused = _verify(tmp_path)
    assert (refused.code, "is not the data directory of a node" in refused.err) == (2, True)


@pytest.mark.slow
def test_who_looks_into_the_databases_of_a_running_node_does_no_harm(tmp_path: Path) -> None:
    """Not while the node reads through its files itself, nor after it: it goes on writing, and
    nothing is lost with the write-ahead file."""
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
