"""Create golden backups: `python -m tests.golden.make_backup tests/golden/format-N FOLDER`.

A node starts on a copy of the golden data directory, and the command backs it up. Run this once for
each new backup format. Released backups are never regenerated.
"""

import shutil
import sys
import tempfile
from pathlib import Path

import trio

from tests.harness.processes import RealCluster

PASSPHRASE = "golden"


async def make(source: Path, folder: Path, scratch: Path) -> None:
    (scratch / "passphrase").write_text(PASSPHRASE)
    cluster = RealCluster(scratch, "a")
    data_dir = cluster.nodes["a"].data_dir
    shutil.copytree(source, data_dir)
    async with cluster:
        for name, options in {
            "plain": (),
            "encrypted": ("--passphrase-file", str(scratch / "passphrase")),
        }.items():
            token = "--token-file", str(data_dir / "operator-token")
            done = await cluster.cli(
                "backup", "create", f"{folder}/{name}.backup", *token, *options
            )
            assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    Path(sys.argv[2]).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        trio.run(make, Path(sys.argv[1]), Path(sys.argv[2]), Path(temporary))
