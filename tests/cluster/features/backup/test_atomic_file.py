"""A backup file appears complete or not at all."""

import os
import signal
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from cluster.features.backup.atomic_file import AtomicFile


@pytest.mark.parametrize("has_unnamed_files", [True, False])
def test_only_a_commit_replaces_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_unnamed_files: bool
) -> None:
    """This also holds on a file system without unnamed files."""
    if not has_unnamed_files:
        monkeypatch.delattr(os, "O_TMPFILE")
    path = tmp_path / "backup"
    path.write_bytes(b"old")
    with closing(AtomicFile(path)) as file:
        file.write(b"abandoned")
    assert (list(tmp_path.iterdir()), path.read_bytes()) == ([path], b"old")
    with closing(AtomicFile(path)) as file:
        file.write(b"new")
        file.commit()
    assert (list(tmp_path.iterdir()), path.read_bytes()) == ([path], b"new")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_killed_writer_leaves_the_old_file(tmp_path: Path) -> None:
    """SIGKILL in the middle of a file leaves none that looks like a backup."""
    path = tmp_path / "backup"
    path.write_bytes(b"old")
    program = (
        "import os, pathlib, sys; from cluster.features.backup.atomic_file import AtomicFile;"
        "file = AtomicFile(pathlib.Path(sys.argv[1])); file.write(bytes(1 << 20));"
        "os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", program, path]).returncode == -signal.SIGKILL
    assert (list(tmp_path.glob("[!.]*")), path.read_bytes()) == ([path], b"old")
